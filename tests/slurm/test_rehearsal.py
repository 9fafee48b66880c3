"""The paper's two jobs with everything on, because faults lie between parts that each pass alone.

Each shipped script runs its shipped file on a real SLURM, on two nodes with one null GPU each: with torch's CUDA build,
the compiler, mixed precision, in_memory and W&B. The losses mean nothing. Run it with scripts/test_rehearsal.sh.
"""

import pytest
import torch

from tests.null_gpu import driver
from tests.slurm.cluster import TORCHRUN, build_cluster
from tests.slurm.null_gpu_worker import set_up_worker
from tests.support.injection import inject, inject_at_startup
from tests.support.launcher import ROOT

pytestmark = [pytest.mark.rehearsal, pytest.mark.timeout(3000)]

N_STEPS = 600
EVAL_INTERVAL = 10
NOTICE_S = 300  # as in the scripts

# --- All that differs from the paper's jobs ---

SBATCH_OPTIONS = ("--nodes=2", "--gpus-per-node=1", "--cpus-per-task=1")
OVERRIDES = (
    # Sizes
    "model.n_layers=1",
    "model.n_heads=2",
    "model.n_embd=64",
    "model.vocab_size=320",
    "train.context_length=16",
    "train.global_batch_size=8",
    f"train.n_steps={N_STEPS}",
    "train.lr_schedule.warmup_steps=20",
    "log.eval_steps=1",
    # Intervals
    f"log.eval_interval={EVAL_INTERVAL}",
    f"log.checkpoint_interval={5 * EVAL_INTERVAL}",
    # The null GPU's NCCL sends nothing.
    "train.transport=host",
)
VARIABLES = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}

# With a warm cache or a pool of compile processes, Triton would not run in the worker, whose signals it takes.
TORCHRUN_ON_NULL_GPU = """#!/bin/sh
cache=$(mktemp -d -p "{directory}" cache.XXXXXX)
export TORCHINDUCTOR_CACHE_DIR="$cache" TRITON_HOME="$cache" TORCHINDUCTOR_COMPILE_THREADS=1
exec env {gpu_variables} "{torchrun}" "$@"
"""


# --- The rehearsal ---


@pytest.fixture
def torchrun(request, tmp_path):
    """Provide a torchrun whose workers have a null A100."""
    if request.config.getoption("markexpr") != "rehearsal":
        pytest.skip("run it with: bash scripts/test_rehearsal.sh")

    site = tmp_path / "site"
    site.mkdir()
    inject_at_startup(site, inject(set_up_worker))
    variables = driver.build(tmp_path) | driver.A100.variables | {"PYTHONPATH": f"{site}:{ROOT}"}
    assignments = " ".join(f'{name}="{value}"' for name, value in variables.items())

    path = tmp_path / "torchrun"
    path.write_text(TORCHRUN_ON_NULL_GPU.format(directory=tmp_path, gpu_variables=assignments, torchrun=TORCHRUN))
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize(
    ("script", "config"),
    [("16xA100.sh", "config/gpt2-small.toml"), ("d-16xA100.sh", "config/decent-gpt2-small.toml")],
    ids=["ddp", "gossip"],
)
def test_job_saves_at_its_time_limit_and_finishes_after_a_requeue(torchrun, tmp_path, script, config):
    with build_cluster(2, tmp_path) as cluster:
        job = cluster.sbatch(script, torchrun, config, *OVERRIDES, options=SBATCH_OPTIONS, env=VARIABLES)
        job.wait_for_log("Saved model")
        job.set_time_left(at_least_s=NOTICE_S - 60)

        job.wait_for_requeue()
        assert "DUE TO TIME LIMIT" not in job.log(), "the job has not stopped within its notice"
        [stop_step] = job.stop_steps()
        assert EVAL_INTERVAL < stop_step < N_STEPS
        assert_saved(job, stop_step)

        job.wait_for_end("COMPLETED", restarts=1)
        cluster.wait_for_no_workers()

    assert job.resume_steps() == [stop_step]
    assert [metrics["step"] for metrics in job.metrics()] == list(range(EVAL_INTERVAL, N_STEPS + 1, EVAL_INTERVAL))
    assert_saved(job, N_STEPS)
    assert torch.load(job.run_dir / "best_model.pth", weights_only=True)["step"] == EVAL_INTERVAL  # All losses tie.
    assert "The run has finished" in (job.run_dir / "train.log").read_text()
    assert "Traceback" not in job.log()

    # Both attempts had everything on.
    assert job.log().count("Precision: bfloat16") == 2
    assert [any(cache.rglob("*.cubin")) for cache in tmp_path.glob("cache.*")] == [True] * 4
    first, second = job.run_dir.glob("wandb/offline-run-*/*.wandb")
    assert first.name == second.name
    assert all(b"val_loss" in record.read_bytes() for record in (first, second))


def assert_saved(job, step):
    names = {path.name for path in job.run_dir.glob(f"checkpoint/step-{step:09d}/*")}
    assert names == {"index.json", "worker-00000.pt", "worker-00001.pt"}
