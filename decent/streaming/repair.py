"""Making the state that all ranks share bitwise identical again after a restart, with as little traffic as possible.

The ranks receive only increments of the global parameters, so a difference between them would stay forever. One arises
when a rank is lost during an exchange: some survivors have then applied that fragment, and the others have not.
"""

from collections.abc import Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from decent.ranks import groups
from decent.ranks.collectives import checksum
from decent.ranks.waiting import as_network_error, run_interruptibly
from decent.ranks.world import World


@torch.no_grad()
def resend_differing_(pieces: Sequence[Tensor], source: int) -> list[bool]:
    """Give all ranks the source's values of 1-D tensors, and return which of this rank's have changed. A collective.

    A piece is sent only to ranks whose checksum of it differs, and only once to each node.
    """
    world = World.from_env()
    node_of_rank = world.find_nodes()
    checksums = world.all_gather([checksum([piece]) for piece in pieces])  # by rank and piece

    for index, piece in enumerate(pieces):
        holders = [rank for rank in range(world.world_size) if checksums[rank][index] == checksums[source][index]]
        receivers = [rank for rank in range(world.world_size) if rank not in holders]

        for receiver in receivers:
            sender = next((rank for rank in holders if node_of_rank[rank] == node_of_rank[receiver]), source)
            if world.rank in (sender, receiver):
                _copy_between_(piece, sender=sender, receiver=receiver)
            holders.append(receiver)
        if receivers:
            world.barrier()  # Without it, a rank with nothing to do would wait for all pieces under one timeout.

    return [local != correct for local, correct in zip(checksums[world.rank], checksums[source], strict=True)]


def _copy_between_(piece: Tensor, *, sender: int, receiver: int) -> None:
    on_host = piece.to(groups.CPU)
    is_sender = dist.get_rank() == sender
    transfer = partial(dist.send, on_host, receiver) if is_sender else partial(dist.recv, on_host, sender)

    with as_network_error():
        run_interruptibly(partial(transfer, group=groups.cpu_group), groups.CPU)
    if not is_sender:
        piece.copy_(on_host)
