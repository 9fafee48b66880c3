"""decent/ranks/groups.py beside NCCL. A gloo group stands in for it, with the one property that each test needs."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType
from torch.distributed import distributed_c10d
from torch.testing._internal.distributed.fake_pg import FakeStore

from decent.ranks import groups
from decent.ranks.detection.liveness import is_communication_error


def test_rank_outside_a_gloo_group_does_not_split_nccls_communicator(monkeypatch):
    """A split waits for all ranks, and the members of a gloo group never call it."""
    splits = []
    communicator = SimpleNamespace(perform_nocolor_split=splits.append)
    monkeypatch.setattr(distributed_c10d, "_get_split_source", lambda *_: communicator)
    monkeypatch.setattr(groups, "backend_for", lambda *_: "nccl")
    gpu = torch.device("cuda", 0)

    dist.init_process_group("fake", store=FakeStore(), rank=2, world_size=3)
    try:
        dist.group.WORLD.bound_device_id = gpu  # as init_process_group(device_id=gpu) does
        groups.new_group(groups.CPU, None, ranks=[0, 1])
        assert splits == []
        assert dist.group.WORLD.bound_device_id == gpu
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("state", [ErrorType.SUCCESS, ErrorType.COMM_ERROR, ErrorType.TIMEOUT])
def test_plain_runtime_error_is_a_communication_error_once_nccl_has_failed(monkeypatch, state):
    """torch's NCCL backend raises one from the next operation, wherever that is started."""
    group = SimpleNamespace(_get_backend=lambda _: SimpleNamespace(get_error=lambda: state))
    monkeypatch.setattr(groups, "_groups", [group])

    assert is_communication_error(RuntimeError("NCCL Async Error")) == (state != ErrorType.SUCCESS)
    assert not is_communication_error(KeyError("typo"))
