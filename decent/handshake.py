"""A small message to each peer at the start of an exchange. It carries int8's bounds, and measures the latency."""

from functools import partial
from typing import Self

import torch
import torch.distributed as dist
from torch import Tensor

from decent.background import Instant
from decent.channel import Channel
from decent.pipeline import Swap
from decent.topology import Group


class Handshake:
    """The values of this rank and of its peers. Without swaps, there is nothing to wait for."""

    def __init__(self, local: Tensor, swaps: list[Swap]) -> None:
        self.ended: Instant | None = None
        self.values = [local]  # After wait(), those of each peer follow.
        self._swaps = swaps
        if not swaps:
            self.wait()

    @classmethod
    def start(cls, local: Tensor, group: Group, channel: Channel) -> Self:
        """Start exchanging values with the group's peers. A collective over the group."""
        # Ranks that sum without quantizing use the largest values among them.
        if group.kind in ("two_nodes", "all_reduce"):
            ranks = group.shard_owners if group.kind == "two_nodes" else group.ranks
            channel.all_reduce_(local, ranks, dist.ReduceOp.MAX)

        # Get the values of the rank that this one sends to. In a directed round, get its source's values too.
        swaps = []
        if group.send_to is not None and group.receive_from is not None:
            allocate = partial(torch.empty_like, local)
            swaps.append(channel.expect(allocate, to=group.receive_from, source=group.send_to))
            if group.send_to != group.receive_from:
                swaps.append(channel.expect(allocate, to=group.send_to, source=group.receive_from))

        for swap in swaps:
            channel.send(swap, local)
        return cls(local, swaps)

    def wait(self) -> None:
        """Wait for the peers' values, and note the time. Later calls do nothing."""
        if self.ended is None:
            self.values += [swap.wait() for swap in self._swaps]
            self.ended = Instant(self.values[0].device)
