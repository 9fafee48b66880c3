"""decent/ranks/connecting/single_gpu.py: telling whether two workers that each see one GPU see the same."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from decent.ranks.connecting.single_gpu import explain_shared_gpu, take_single_gpu
from decent.ranks.world import World


@pytest.mark.parametrize(
    ("gpus", "are_same"),
    [
        ([("0", "a", 3), ("0", "a", 3)], True),
        ([("0", "a", 3), ("GPU-a", "a", 3)], True),
        ([("0", "a", 3), ("0", "b", 3)], False),
        ([("0", "placeholder", 3), ("1", "placeholder", 4)], False),
        ([("MIG-GPU-a/1/0", "a", 3), ("MIG-GPU-a/2/0", "a", 3)], False),
        ([("0", "a", None), ("0", "b", None)], False),
    ],
    ids=["same", "named differently", "numbered alike", "AMD cards without UUIDs", "slices of one card", "no address"],
)
def test_only_workers_on_the_same_gpu_are_told_so(monkeypatch, gpus, are_same):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)

    gpu_ids = []
    for rank, (selection, uuid, bus) in enumerate(gpus):
        variables = {"RANK": rank, "WORLD_SIZE": 2, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 2}
        for name, value in (variables | {"CUDA_VISIBLE_DEVICES": selection}).items():
            monkeypatch.setenv(name, str(value))
        address = {} if bus is None else {"pci_domain_id": 0, "pci_bus_id": bus, "pci_device_id": 0}
        properties = SimpleNamespace(uuid=uuid, **address)
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _, properties=properties: properties)
        gpu_ids.append(take_single_gpu(World.from_env(), may_share=False).gpu_id)

    assert bool(explain_shared_gpu(gpu_ids[0], gpu_ids)) == are_same


@pytest.mark.parametrize(
    ("transport", "local_rank", "needs_own_gpu"), [("host", 0, False), ("host", 1, True), ("nccl", 0, True)]
)
def test_first_workers_of_two_launches_may_share_a_gpu_without_nccl(monkeypatch, transport, local_rank, needs_own_gpu):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="a"))
    variables = {"RANK": 2 + local_rank, "WORLD_SIZE": 4, "LOCAL_RANK": local_rank, "LOCAL_WORLD_SIZE": 2}
    for name, value in (variables | {"CUDA_VISIBLE_DEVICES": 0}).items():
        monkeypatch.setenv(name, str(value))

    world = replace(World.from_env(), transport=transport)
    assert take_single_gpu(world, may_share=False).needs_own_gpu == needs_own_gpu
