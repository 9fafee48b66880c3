"""decent/ranks/detection/nccl_errors.py, with the errors that torch raises for a failed call of NCCL."""

import pytest
import torch.distributed as dist

from decent.errors import PeerError
from decent.ranks.detection import nccl_errors
from decent.ranks.detection.liveness import is_communication_error
from decent.ranks.detection.nccl_errors import NcclError, find_nccl_error, select_cause

RESULT = "unhandled cuda error (run with NCCL_DEBUG=INFO for details)"
REMOTE = "remote process exited or there was a network error"
CHECK_FAILED = "NCCL error in: /pytorch/NCCLUtils.cpp:92, {}, NCCL version 2.30.7\nncclError: Failed.\nLast error:\n{}"


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (dist.DistBackendError(CHECK_FAILED.format(RESULT, "quoted")), "unhandled cuda error: quoted"),
        (dist.DistBackendError(CHECK_FAILED.format(RESULT, "")), "unhandled cuda error: asked for"),
        (RuntimeError(f"NCCL Error 1: {RESULT}"), "unhandled cuda error: asked for"),
        (RuntimeError(f"NCCL GroupEnd failed: {RESULT} \nNCCL Last Error: quoted"), "unhandled cuda error: quoted"),
        (RuntimeError(f"Failed to initialize NCCL communicator: {RESULT}"), "unhandled cuda error: asked for"),
        (dist.DistBackendError(CHECK_FAILED.format(REMOTE, "quoted")), f"{REMOTE}: quoted"),
    ],
)
def test_reason_is_found_behind_our_own_errors(monkeypatch, error, reason):
    monkeypatch.setattr(nccl_errors, "_read_last_error", lambda: "asked\nfor")
    wrapper = PeerError("while opening connections")
    wrapper.__cause__ = error

    assert is_communication_error(error)
    assert find_nccl_error(wrapper) == NcclError(reason, may_be_remote=REMOTE in reason)


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("CUDA error: invalid argument"),
        dist.DistNetworkError("no response within 5 s"),
        ValueError("NCCL_ALGO: invalid argument"),
    ],
)
def test_other_errors_are_not_nccls(error):
    assert find_nccl_error(error) is None


def test_local_error_goes_before_those_that_it_may_have_caused():
    closed = NcclError("connection closed", may_be_remote=True)
    full = NcclError("out of memory", may_be_remote=False)

    assert select_cause({0: closed, 2: full, 3: full}) == ([2, 3], full.reason)
    assert select_cause({1: closed, 0: closed}) == ([0, 1], closed.reason)
