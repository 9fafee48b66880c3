"""Where a step waits for the GPU, and what it copies to the host. torch itself refuses tensors on mixed devices."""

import pytest
import torch

from tests.null_gpu.driver import A100, T4
from tests.null_gpu.watch import train
from tests.support.injection import inject, replacing

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(600)]

EXPECTED_WAITS = {
    "loop.py: _check_loss",  # in every tenth step
    "metrics.py: _read_from_devices",  # for a progress line
}
LLAMA = "model.architecture=llama model.n_kv_heads=1 train.optim.name=muon"


@pytest.mark.parametrize(
    ("card", "keys"),
    [
        (A100, ""),
        (A100, "train.amp=float16"),
        (T4, ""),
        (T4, "train.optim.name=muon"),
        (A100, LLAMA),
        (T4, LLAMA),
        (A100, "train.backend=pytorchddp train.comm_dtype=bfloat16"),
        (T4, "train.island_size=2 train.comm_dtype=int8"),
        (A100, "train.island_size=2 train.comm_dtype=int1"),
        (A100, "train.backend=diloco train.comm_dtype=int8 train.outer_every=2"),
        (A100, "train.backend=diloco train.streaming=true train.fragments=3"),
        (A100, "train.transport=host train.comm_dtype=int8"),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_step_waits_for_the_gpu_only_to_log(launcher, tmp_path, card, keys):
    keys = ["train.amp=true", "log.interval=7", *keys.split()]
    for n_steps in (12, 24):  # The second run resumes the first.
        for record in train(launcher, tmp_path, [card] * 4, *keys, f"train.n_steps={n_steps}"):
            steps = record.of("step")
            if "train.backend=diloco" in keys:  # It compares the ranks at first, and in each blocking outer step.
                outer_steps = steps[1::2] if "train.outer_every=2" in keys else []
                for step in [steps[0], *outer_steps]:
                    step.waits.discard("collectives.py: checksum")
            for step in steps:
                if "loop.py: _check_loss" in step.waits:  # Reading float16's loss scale then costs no further wait.
                    step.waits.discard("early_stopping.py: check")
            assert set().union(*(step.waits for step in steps)) == EXPECTED_WAITS


def read_value_in_step():
    @replacing(torch.nn.utils, "clip_grad_norm_")
    def clip(_original, parameters, _max_norm):
        return next(parameters).sum().item()


def mix_devices_in_step():
    @replacing(torch.nn.utils, "clip_grad_norm_")
    def clip(_original, parameters, _max_norm):
        return next(parameters) + torch.ones(1)


def test_another_wait_is_noticed_and_so_are_mixed_devices(launcher, tmp_path):
    [record] = train(launcher, tmp_path / "wait", [A100], first=inject(read_value_in_step))
    assert "train.py: train" in record.of("step")[-1].waits

    with pytest.raises(AssertionError, match="same device"):
        train(launcher, tmp_path / "mixed", [A100], first=inject(mix_devices_in_step))


def use_cumprod_as_activation():
    @replacing(torch.nn.functional, "gelu")
    def activation(_original, x, **_options):
        return x.cumprod(0)


def test_wait_in_a_backward_operator_is_noticed(launcher, tmp_path):
    """The derivative of cumprod asks the GPU whether any factor is zero."""
    [record] = train(launcher, tmp_path, [A100], first=inject(use_cumprod_as_activation))
    assert "backward" in record.of("step")[-1].waits


@pytest.mark.parametrize(
    "keys",
    [
        "backend=pytorchddp",
        "backend=pytorchddp comm_dtype=bfloat16",
        "comm_dtype=auto fragments=auto island_size=node optim.name=muon",
        "backend=diloco comm_dtype=int8 outer_every=2",
        "backend=diloco streaming=true",
    ],
)
def test_lone_gpu_with_the_host_transport_starts_no_nccl_and_downloads_only_scalars(launcher, tmp_path, keys):
    keys = [f"train.{key}" for key in ["transport=host", *keys.split()]]
    [record] = train(launcher, tmp_path, [A100], "model.n_embd=256", *keys)

    assert not any(stage.counts["nccl_starts"] for stage in record.stages)
    assert max(stage.counts["downloaded_bytes"] for stage in record.of("start", "step")) < 1000
    assert record.of("checkpoint")[0].counts["downloaded_bytes"] > 1e6


def test_evaluation_averages_in_pieces_that_each_get_the_full_timeout(launcher, tmp_path):
    """The model has 13M parameters."""
    record, _ = train(launcher, tmp_path, [A100] * 2, "model.n_embd=1024", "train.n_steps=3")

    counts = record.of("evaluation")[-1].counts
    assert record.stages[0].counts["nccl_starts"]
    assert max(int(key.removeprefix("all_reduce_")) for key in counts if key.startswith("all_reduce_")) == 2**22


@pytest.mark.parametrize("setting", ["", "0"])
def test_ddps_all_reduce_overtakes_the_models_kernels_unless_the_user_turns_that_off(launcher, tmp_path, setting):
    env = {"TORCH_NCCL_HIGH_PRIORITY": setting}
    record, _ = train(launcher, tmp_path, [A100] * 2, "train.backend=pytorchddp", "train.n_steps=3", env=env)
    assert bool(record.of("step")[-1].counts["high_priority_all_reduces"]) == (setting != "0")
