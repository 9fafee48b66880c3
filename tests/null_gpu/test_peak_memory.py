"""The log and the metrics report the GPU memory that training has taken. test_waits.py checks that this is free."""

import re

import pytest
import torch

from decent import DecentDP
from decent.run.hardware import micro_batch
from tests.null_gpu.driver import A100
from tests.null_gpu.watch import supply_values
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
