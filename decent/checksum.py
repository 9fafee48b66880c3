"""Comparing tensors across ranks by checksum. On a slow network, sending the tensors would take minutes."""

from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from decent.ranks import groups
from decent.ranks.waiting import wait_for_work

CHUNK = 2**16  # integers per partial sum; together with their weights they fit into a CPU's cache


def are_equal(tensors: Iterable[Tensor], group: dist.ProcessGroup | None = None) -> bool:
    """Return whether the tensors are bitwise identical on all ranks of a group, by default all ranks. A collective."""
    if dist.get_world_size(group) == 1:
        return True
    return compare_across_ranks([checksum(tensors)], group)[0]


def compare_across_ranks(numbers: Sequence[int], group: dist.ProcessGroup | None = None) -> list[bool]:
    """Return, for each 64-bit integer, whether it is the same on all ranks of a group. A collective."""
    group = group or groups.ensure_cpu_group()
    needs_gpu = groups.backend_for(groups.CPU, group) in ("nccl", None)
    device = torch.device("cuda", torch.cuda.current_device()) if needs_gpu else groups.CPU

    # The maximum of ~x is the complement of the minimum of x, so one all-reduce yields both extremes.
    extremes = torch.tensor([numbers, [~number for number in numbers]], device=device)
    wait_for_work(dist.all_reduce(extremes, dist.ReduceOp.MAX, group=group, async_op=True), device)
    return (extremes[0] == ~extremes[1]).tolist()


@torch.no_grad()
def checksum(tensors: Iterable[Tensor]) -> int:
    """Return 64 bits that depend on every bit of the tensors and on its position, the same on every device.

    The checksum of a chunk of 32-bit integers x_i is the sum of w_i x_i modulo 2^64, with fixed random weights w_i. The
    checksums of the chunks are combined in the same way. Two different chunks collide with a probability of at most
    2^-33: x_i - y_i has at most 31 factors of 2, so at most 2^31 values of w_i can cancel the other terms.
    """
    chunks = []
    for tensor in tensors:
        integer_dtype = torch.int32 if tensor.element_size() >= 4 else torch.uint8
        chunks += tensor.reshape(-1).view(integer_dtype).split(CHUNK)
    if not chunks:
        return 0

    generator = torch.Generator().manual_seed(0)
    weights = torch.randint(-(2**63), 2**63 - 1, (CHUNK,), generator=generator).to(chunks[0].device)

    # Write into one tensor: many small results between the large products would fragment the heap.
    sums = weights.new_empty(len(chunks))
    for total, chunk in zip(sums, chunks, strict=True):
        torch.sum(chunk * weights[: len(chunk)], 0, out=total)

    return int(sums) if len(sums) == 1 else checksum([sums])
