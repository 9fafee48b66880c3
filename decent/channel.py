"""The process groups through which one rank's gossip exchanges communicate.

Calls go to the groups directly, not through torch.distributed, because a script may end with destroy_process_group()
while the peers still need this rank's messages.
"""

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

from decent.backend import Traffic
from decent.pipeline import Swap, wait_for_all
from decent.ranks.groups import new_group
from decent.topology import Topology, plan_group


class Channel:
    """Sends messages and runs collectives for a topology, and counts their bytes. Creating it is a collective.

    Args:
        device: where the tensors are. That is the CPU if GPUs communicate through gloo.
    """

    def __init__(self, topology: Topology, device: torch.device, timeout_s: float | None) -> None:
        self.backend = "nccl" if device.type == "cuda" else "gloo"
        self.is_closed = False
        self._traffic = Traffic()
        self._all_ranks = tuple(range(topology.world_size))

        # gloo matches calls by their order, so the background thread cannot share a group with the rest of the program.
        world_group = dist.group.WORLD if self.backend == "nccl" else new_group(device, timeout_s)
        self._process_groups = {self._all_ranks: world_group}
        for ranks in list_collectives(topology):
            if ranks != self._all_ranks:
                self._process_groups[ranks] = new_group(device, timeout_s, ranks)

    def expect(self, allocate: Callable[[], Tensor], *, to: int, source: int) -> Swap:
        """Return a swap that receives into allocate(). Pass it to send() next."""
        process_group = self._process_group(self._all_ranks)
        return Swap(allocate, process_group, to=to, source=source, uses_nccl=self.backend == "nccl")

    def send(self, swap: Swap, message: Tensor) -> None:
        """Start sending this rank's half of a swap."""
        swap.send(message)
        self._traffic.sent_bytes += message.nbytes

    def all_reduce_(self, x: Tensor, ranks: tuple[int, ...], op: dist.ReduceOp.RedOpType = dist.ReduceOp.SUM) -> None:
        wait_for_all([self._process_group(ranks).allreduce(x, op)])
        self._traffic.count_all_reduce(x.nbytes, len(ranks))

    # reduce_scatter and all_gather would do the same as these two, but take 4 and 8 times as long under gloo.

    def reduce_to_owners(self, shards: Tensor, owners: tuple[int, ...]) -> list[dist.Work]:
        """Start summing each shard over the owners, into its owner's copy."""
        return self._for_each_shard(dist.ProcessGroup.reduce, shards, owners)

    def broadcast_from_owners(self, shards: Tensor, owners: tuple[int, ...]) -> list[dist.Work]:
        """Start copying each shard from its owner to the other owners."""
        return self._for_each_shard(dist.ProcessGroup.broadcast, shards, owners)

    def take_sent_bytes(self) -> float:
        """Return the bytes that were sent since the last call."""
        sent_bytes = self._traffic.sent_bytes
        self._traffic = Traffic()
        return sent_bytes

    def close(self) -> None:
        """Release the process groups."""
        self._process_groups = {}
        self.is_closed = True

    def _for_each_shard(
        self, collective: Callable[..., dist.Work], shards: Tensor, owners: tuple[int, ...]
    ) -> list[dist.Work]:
        process_group = self._process_group(owners)
        self._traffic.sent_bytes += (len(shards) - 1) * shards[0].nbytes
        return [collective(process_group, shard, owner) for owner, shard in enumerate(shards)]

    def _process_group(self, ranks: tuple[int, ...]) -> dist.ProcessGroup:
        process_group = self._process_groups[ranks]
        assert process_group is not None
        return process_group


def list_collectives(topology: Topology) -> list[tuple[int, ...]]:
    """Return the ranks of every process group that a topology needs. All ranks must create them in this order."""
    rank_sets = set()
    for round_ in range(topology.period):
        for rank in range(topology.world_size):
            group = plan_group(topology, round_, rank)
            if len(group.shard_owners) > 1:
                rank_sets.add(group.shard_owners)
            if group.kind == "all_reduce":
                rank_sets.add(group.ranks)
    return sorted(rank_sets)
