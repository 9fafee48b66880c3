"""Kernels that an exchange queues on a GPU, counted without one."""

import re

import pytest
import torch
import torch.distributed as dist
import torch.distributed._tools.fake_collectives  # of tensors without values
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode

from decent import background, build_topology, exchange

NO_KERNEL = r"prim|profiler|empty|recv"  # NCCL receives and sends in one


class Count(TorchDispatchMode):
    n_kernels = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.n_kernels += not (func.is_view or re.search(NO_KERNEL, str(func)))
        return func(*args, **(kwargs or {}))


class Now:
    """Runs an exchange in this thread."""

    def run(self, function):
        function()

    def wait(self):
        return 0.0


@pytest.mark.parametrize(("name", "nodes", "local"), [("exp", 6, 1), ("alternating-exp-ring", 2, 4)])
def test_exchange_of_the_largest_gpt2_fits_into_the_queue_of_a_gpu(monkeypatch, name, nodes, local):
    """It holds about 1,000 kernels. With more, the next forward pass would wait."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=nodes * local)
    monkeypatch.setattr(dist, "get_backend", lambda: "nccl")
    monkeypatch.setattr(background, "Thread", Now)
    monkeypatch.setattr(exchange, "new_group", lambda device, timeout_s, ranks=None: dist.new_group(ranks))
    try:
        with FakeTensorMode(), Count() as count:
            x = torch.empty(1_558_000_000 // (nodes * local * exchange.BLOCK) * nodes * local * exchange.BLOCK)
            one = exchange.Exchange(build_topology(name, nodes * local, local), [x], comm_dtype=torch.int8)
            for step in range(len(one._round_plans)):
                count.n_kernels = 0
                one.start(step)
                one.drop()
                assert 100 < count.n_kernels < 900
    finally:
        dist.destroy_process_group()
