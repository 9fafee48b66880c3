"""train.device = "mps", on a mock of Apple's GPU: see pretended_gpu/values.py. It computes like a CPU."""

from pathlib import Path

import pytest
import torch

from tests.pretended_gpu import values
from tests.support.checkpoints import assert_equal, rewind, run_in, saved_states
from tests.support.faults.processes import set_arguments, set_attribute
from tests.support.injection import inject
from tests.support.launcher import ROOT, timeless
from tests.support.models import save_model

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(600)]

PLUG_IN = inject(values.plug_in, "mps")
MPS = "train.device=mps"
METHODS = {
    "gossip": "",
    "int8 with Muon": "comm_dtype=int8 gossip_every=auto optim.name=muon shares=auto",
    "int1": "comm_dtype=int1",
    "ddp": "backend=pytorchddp optim.name=adamw micro_batch_size=4",
    "streaming": "backend=diloco streaming=true fragments=3",
    "diloco": "backend=diloco outer_every=4",
    "diloco in int8": "backend=diloco outer_every=4 comm_dtype=int8",
}


@pytest.mark.parametrize("method", METHODS)
def test_run_on_mps_equals_the_run_on_the_cpu_and_resumes_there(mps_launcher, tmp_path, method):
    keys = ["log.keep_checkpoints=9", *(f"train.{option}" for option in METHODS[method].split())]
    on_cpu = mps_launcher.run(*keys, first=PLUG_IN)
    assert "mps" not in saved_states(on_cpu)[0]["random"]

    on_mps = mps_launcher.run(*keys, MPS, first=PLUG_IN, code=0)
    assert any("Apple GPU" in line for line in on_mps.log)
    assert timeless(on_mps) == timeless(on_cpu)
    assert_equal(saved_states(on_mps)[0]["model"], saved_states(on_cpu)[0]["model"])

    moved = run_in(rewind(on_mps, tmp_path, to_step=5), mps_launcher, *keys)
    assert timeless(moved) == timeless(on_cpu)


def test_dropout_resumes_bitwise_from_the_generator_of_the_gpu(mps_launcher, tmp_path):
    keys = (MPS, "model.dropout=0.2", "log.keep_checkpoints=9")
    uninterrupted = mps_launcher.run(*keys, first=PLUG_IN, code=0)
    resumed = run_in(rewind(uninterrupted, tmp_path, to_step=5), mps_launcher, *keys, first=PLUG_IN)
    assert any("step-000000005: step 5" in line for line in resumed.log)
    assert timeless(resumed) == timeless(uninterrupted)


def test_defaults_for_cuda_fall_back_to_eager_float32(mps_launcher):
    keys = (MPS, "train.compile=true", "train.amp=true", "model.n_embd=64")  # wide enough for AccumAdamW to compile
    run = mps_launcher.run(*keys, first=PLUG_IN + inject(set_attribute, torch, "compile", None), code=0)
    assert "train.compile is ignored on MPS" in run.stderr[0]
    assert "Precision: float32" in run.stderr[0]


def test_evaluate_script_scores_like_the_cpu(mps_launcher, tmp_path):
    save_model(tmp_path / "model.pth")
    (tmp_path / "text.txt").write_text("All men are created equal.\n" * 20)

    outputs = []
    for device in ("cpu", "mps"):
        first = PLUG_IN + inject(set_arguments, f"{tmp_path}/model.pth", f"{tmp_path}/text.txt", f"--device={device}")
        run = mps_launcher.run(
            train_py=ROOT / "scripts/evaluate.py", first=first, env={"HOME": str(Path.home())}, code=0
        )
        outputs.append(run.stdout[0])
    assert "perplexity" in outputs[0].lower()
    assert outputs[0] == outputs[1]
