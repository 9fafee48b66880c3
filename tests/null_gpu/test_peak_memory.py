"""The GPU memory that training takes, and what the log and the metrics say. test_waits.py checks that this is free."""

import re

import pytest
import torch

from decent import DecentDP
from decent.run.hardware import micro_batch
from tests.null_gpu.driver import A100
from tests.null_gpu.watch import supply_values, train
from tests.support.injection import inject

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(600)]

# The rest of watch.py would reset the peaks after every step.
SUPPLY_VALUES = inject(supply_values)


def allocate(n_bytes):
    torch.empty(n_bytes, dtype=torch.uint8, device="cuda")
    torch.cuda.empty_cache()


def test_peak_covers_the_steps_and_not_the_search_for_a_micro_batch(launcher):
    in_search = inject(allocate, 9 * 10**9).at_call(1, micro_batch, "_estimate_by_formula")
    in_seventh_step = inject(allocate, 3 * 10**9).at_call(7, DecentDP, "mix")
    first = SUPPLY_VALUES + in_search + in_seventh_step
    run = launcher.run("log.interval=1", env=A100.variables, first=first, code=0)

    peaks = re.findall(r"Trained to step .* \| peak GPU memory (\S+) GB \((\S+) reserved\)\n", run.stderr[0])
    assert [round(float(tensors_gb)) for tensors_gb, _ in peaks] == [0] * 6 + [3] * 6
    assert [round(float(reserved_gb)) for _, reserved_gb in peaks] == [0] * 6 + [3] * 6

    assert [round(metrics["peak_memory_gb"]) for metrics in run.metrics] == [0, 3, 3]
    assert all(metrics["peak_reserved_gb"] > metrics["peak_memory_gb"] > 0 for metrics in run.metrics)


@pytest.mark.parametrize("size", [1, 2])
def test_run_out_of_memory_is_told_to_lower_its_micro_batch_size_only_if_it_can(launcher, size):
    in_second_step = inject(allocate, 10**11).at_call(2, DecentDP, "mix")
    keys = [f"train.global_batch_size={size}"]  # The search finds the size, so the configuration does not know it.
    run = launcher.run(*keys, env=A100.variables, first=SUPPLY_VALUES + in_second_step, code=1)

    [line] = re.findall(r"out of GPU memory: .*", run.stderr[0])
    assert ("train.micro_batch_size" in line) == (size > 1)
    assert ("a GPU with more memory" in line) == (size == 1)


@pytest.mark.parametrize("method", ["backend=pytorchddp", "island_size=2"])
def test_accumulating_steps_and_the_search_hold_the_gradients_once(launcher, tmp_path, method):
    """The 50M parameters dominate here, so a second copy of the gradients would add a quarter."""
    keys = ["model.n_embd=512", "model.n_layers=16", "train.optim.name=adamw", f"train.{method}"]
    keys += ["train.transport=host", "train.global_batch_size=4", "train.n_steps=3"]
    whole_batch, _ = train(launcher, tmp_path / "whole", [A100, A100], *keys)
    accumulating, _ = train(launcher, tmp_path / "split", [A100, A100], *keys, "train.micro_batch_size=1")
    assert whole_batch.micro_batch_size == 2

    [search] = whole_batch.of("start")
    expected_bytes = whole_batch.of("step")[-1].peak_bytes
    assert search.peak_bytes < 1.05 * expected_bytes
    assert accumulating.of("step")[-1].peak_bytes == pytest.approx(expected_bytes, rel=0.05)
