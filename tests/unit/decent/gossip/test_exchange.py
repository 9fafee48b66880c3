"""Counts the kernels that an exchange would queue on a GPU, using fake tensors."""

import re

import pytest
import torch
import torch.distributed as dist
import torch.distributed._tools.fake_collectives  # for fake tensors
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode

from decent import build_topology
from decent.codecs.base import INT1
from decent.gossip import exchange
from decent.transport import channel, host_memory
from tests.support.graphs import static_ring

NO_KERNEL = r"prim|profiler|empty|recv"  # NCCL fuses a receive and a send into one kernel.


class KernelCounter(TorchDispatchMode):
    n_kernels = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.n_kernels += not (func.is_view or re.search(NO_KERNEL, str(func)))
        return func(*args, **(kwargs or {}))


class InlineThread:
    """Runs an exchange in this thread."""

    def run(self, function):
        function()

    def wait(self):
        return 0.0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "nodes", "local", "comm_dtype"),
    [
        (static_ring(6), 6, 1, torch.bfloat16),
        ("exp", 6, 1, torch.int8),
        ("alternating-exp-ring", 2, 4, torch.int8),
        ("alternating-exp-ring", 2, 4, INT1),
    ],
)
def test_exchange_of_the_largest_gpt2_fits_in_the_kernel_queue(monkeypatch, name, nodes, local, comm_dtype):
    """The queue holds about 1,000 kernels. With more, the next forward pass would have to wait."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=nodes * local)
    monkeypatch.setattr(dist, "get_backend", lambda: "nccl")
    monkeypatch.setattr(host_memory, "Thread", InlineThread)
    monkeypatch.setattr(channel, "new_group", lambda device, timeout_s, ranks=None: dist.new_group(ranks))
    counts = []
    try:
        with FakeTensorMode(), KernelCounter() as counter:
            x = torch.empty(1_558_000_000 // (nodes * local * exchange.BLOCK) * nodes * local * exchange.BLOCK)
            gossip = exchange.Exchange(build_topology(name, nodes * local, local), [x], comm_dtype=comm_dtype)
            gossip._channel.backend = "nccl"
            for step in range(len(gossip._round_plans)):
                counter.n_kernels = 0
                gossip.start(step)
                gossip.drop()
                counts.append(counter.n_kernels)
        # Within a node, int1 is a plain all-reduce.
        assert 100 < (max(counts) if comm_dtype == INT1 else min(counts))
        assert max(counts) < 900
    finally:
        dist.destroy_process_group()
