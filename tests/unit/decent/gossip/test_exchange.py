"""Counts the kernels that an exchange would queue on a GPU, using fake tensors."""

import re

import numpy as np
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

NO_KERNEL = r"prim|profiler|empty"


class KernelCounter(TorchDispatchMode):
    n_kernels = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.n_kernels += not (func.is_view or re.search(NO_KERNEL, str(func)))
        return func(*args, **(kwargs or {}))

    def count_batch(self, operations):
        """Replace batch_isend_irecv(). NCCL fuses the sends and receives of a batch into one kernel."""
        self.n_kernels += 1
        return []


class InlineThread:
    """Runs an exchange in this thread."""

    def run(self, function):
        function()

    def wait(self):
        return 0.0


def count_kernels(monkeypatch, topology, comm_dtype, n_parameters):
    """Return rank 0's kernels in each round."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=topology.world_size)
    monkeypatch.setattr(dist, "get_backend", lambda: "nccl")
    monkeypatch.setattr(host_memory, "Thread", InlineThread)
    monkeypatch.setattr(channel, "new_group", lambda device, timeout_s, ranks=None: dist.new_group(ranks))
    counts = []
    try:
        with FakeTensorMode(), KernelCounter() as counter:
            monkeypatch.setattr(dist, "batch_isend_irecv", counter.count_batch)
            unit = topology.world_size * exchange.BLOCK
            gossip = exchange.Exchange(topology, [torch.empty(n_parameters // unit * unit)], comm_dtype=comm_dtype)
            gossip._channel.backend = "nccl"
            for step in range(topology.period):
                counter.n_kernels = 0
                gossip.start(step)
                gossip.drop()
                counts.append(counter.n_kernels)
    finally:
        dist.destroy_process_group()
    return counts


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
    counts = count_kernels(monkeypatch, build_topology(name, nodes * local, local), comm_dtype, 1_558_000_000)

    # Within a node, int1 is a plain all-reduce.
    assert 100 < (max(counts) if comm_dtype == INT1 else min(counts))
    assert max(counts) < 900


@pytest.mark.extended
@pytest.mark.parametrize("comm_dtype", [None, torch.bfloat16])
def test_general_round_takes_two_kernels_per_neighbor_and_chunk(monkeypatch, comm_dtype):
    n_chunks = 20
    [with_7], [with_15] = (
        count_kernels(monkeypatch, build_topology(np.eye(n) / 2 + 1 / (2 * n), n, 1), comm_dtype, 355_000_000)
        for n in (8, 16)
    )
    assert with_15 - with_7 == 2 * (15 - 7) * n_chunks
    assert with_15 < 900
