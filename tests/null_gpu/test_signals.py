"""Triton's compiler must not take the signals that stop a run. tests/slurm/test_rehearsal.py tries the whole job."""

import signal

import pytest
import torch

from decent import DecentDP
from tests.null_gpu.driver import A100
from tests.null_gpu.watch import train
from tests.support.faults.processes import send_signal
from tests.support.injection import inject

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(600)]


def compile_a_kernel():
    torch.compile(torch.neg)(torch.ones(1, device="cuda"))


def test_single_signal_right_after_the_first_compilation_stops_the_run(launcher, tmp_path):
    cache = tmp_path / "cache"
    env = {"TORCHINDUCTOR_CACHE_DIR": str(cache), "TRITON_CACHE_DIR": str(cache)}
    compile_and_signal = inject(compile_a_kernel) + inject(send_signal, signal.SIGUSR1)
    first = compile_and_signal.at_call(2, DecentDP, "mix")

    [record] = train(launcher, tmp_path, [A100], env=env, first=first)
    assert any(cache.rglob("*.cubin"))
    assert "Stopping on request" in record.log
