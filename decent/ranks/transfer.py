"""Bringing a large tensor from the ranks that hold it to all others, with one copy to each node.

A collective over all ranks would make every rank send, also one that has nothing. A home connection uploads far more
slowly than it downloads, so here a node that has just joined only receives:

    1. The holders all-reduce their values.
    2. One rank of every other node receives the sum.
    3. Within each node, one rank passes it on to the rest.
"""

from collections.abc import Collection, Sequence
from functools import partial
from itertools import accumulate
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor

from decent.ranks import groups
from decent.ranks.waiting import as_network_error, run_interruptibly, wait_for_work
from decent.ranks.world import World

PIECE_BYTES = 2**25  # A timeout applies to each piece, so a slow link is not taken for a hang.


class Transfer(NamedTuple):
    source: int
    destination: int


def plan_transfers(node_of_rank: Sequence[int], holders: Collection[int], relays: Collection[int]) -> list[Transfer]:
    """Return the transfers, in order, that bring a value from the holders to all other ranks.

    Only holders and relays send to another node.
    """
    ranks = range(len(node_of_rank))
    leader_of_node: dict[int, int] = {}
    for rank in sorted(ranks, key=lambda rank: (rank not in holders, rank not in relays)):
        leader_of_node.setdefault(node_of_rank[rank], rank)

    # The senders take turns, and a relay becomes one of them as soon as it has the value. Relays come first.
    senders = [leader for leader in leader_of_node.values() if leader in holders]
    receivers = [leader for leader in leader_of_node.values() if leader not in holders]
    transfers = []
    for receiver in receivers:
        sender = senders.pop(0)
        transfers.append(Transfer(sender, receiver))
        senders += [sender, receiver] if receiver in relays else [sender]

    for rank in ranks:
        leader = leader_of_node[node_of_rank[rank]]
        if rank != leader and rank not in holders:
            transfers.append(Transfer(leader, rank))
    return transfers


def sum_over_holders_(values: Tensor, world: World, *, holders: Sequence[int], relays: Collection[int]) -> None:
    """Replace a 1-D tensor in host memory, on all ranks, with its sum over the holders. A collective.

    Args:
        relays: the ranks, besides the holders, that may send to other nodes.
    """
    starts_node = [local_rank == 0 for local_rank in world.all_gather(world.local_rank)]
    transfers = plan_transfers(list(accumulate(starts_node)), holders, relays)
    own_transfers = [transfer for transfer in transfers if world.rank in transfer]

    holder_group = groups.cpu_group
    if 1 < len(holders) < world.world_size:
        holder_group = groups.new_group(groups.CPU, None, ranks=holders)

    for piece in values.split(PIECE_BYTES // values.element_size()):
        if len(holders) > 1 and world.rank in holders:
            wait_for_work(dist.all_reduce(piece, group=holder_group, async_op=True))
        for transfer in own_transfers:
            run_interruptibly(partial(_carry_out, transfer, piece, world.rank), groups.CPU)
        world.barrier()  # Without it, a rank with nothing to do would wait for all pieces in its next collective.


def _carry_out(transfer: Transfer, piece: Tensor, rank: int) -> None:
    with as_network_error():
        if rank == transfer.source:
            dist.send(piece, transfer.destination, group=groups.cpu_group)
        else:
            dist.recv(piece, transfer.source, group=groups.cpu_group)
