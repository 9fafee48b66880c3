"""Making the state that all ranks share bitwise identical again after a restart, with as little traffic as possible.

The ranks receive only increments of the global parameters, so a difference between them would stay forever. One arises
when a rank is lost during an exchange: some survivors have then applied that fragment, and the others have not.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from decent.ranks.collectives import PIECE_BYTES, Hop, checksum, send_along_
from decent.ranks.groups import CPU
from decent.ranks.world import World


@torch.no_grad()
def resend_differing_(tensors: Sequence[Tensor], source: int) -> list[bool]:
    """Give all ranks the source's values of 1-D tensors, and return which of this rank's have changed. A collective.

    A tensor is sent only to the ranks whose checksum of it differs, and only once to each node.
    """
    world = World.from_env()
    node_of_rank = world.find_nodes()
    checksums = world.all_gather([checksum([tensor]) for tensor in tensors])

    has_changed = []
    for tensor, by_rank in zip(tensors, zip(*checksums, strict=True), strict=True):
        hops = _plan_hops([number == by_rank[source] for number in by_rank], node_of_rank, source)
        has_changed.append(by_rank[world.rank] != by_rank[source])
        if not hops:
            continue

        on_host = tensor.to(CPU)
        for piece in on_host.view(torch.uint8).split(PIECE_BYTES):
            send_along_(hops, piece, world)
        tensor.copy_(on_host)
    return has_changed


def _plan_hops(is_correct: Sequence[bool], node_of_rank: Sequence[int], source: int) -> list[Hop]:
    """Return the sends, in order, that correct all ranks. Only the source sends to another node."""
    sender_on_node = {node: rank for rank, node in enumerate(node_of_rank) if is_correct[rank]}

    hops = []
    for rank, node in enumerate(node_of_rank):
        if not is_correct[rank]:
            hops.append(Hop(sender_on_node.get(node, source), rank))
            sender_on_node[node] = rank
    return hops
