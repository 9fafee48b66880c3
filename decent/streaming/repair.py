"""Making the state that all ranks share bitwise identical again after a restart, with as little traffic as possible.

The ranks receive only increments of the global parameters, so a difference between them would stay forever. One arises
when a rank is lost during an exchange: some survivors have then applied that fragment, and the others have not.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from decent.ranks.collectives import PIECE_BYTES, Hop, checksum, send_along_
from decent.ranks.groups import CPU
from decent.ranks.transfer_log import _log_transfer
from decent.ranks.world import World


@torch.no_grad()
def resend_differing_(tensors: Sequence[Tensor], source: int) -> list[bool]:
    """Give all ranks the source's values of 1-D tensors, and return which of this rank's have changed. A collective.

    A tensor is sent only to the ranks whose checksum of it differs, and only once to each node.
    """
    world = World.from_env()
    node_of_rank = world.find_nodes()
    checksums = world.all_gather([checksum([tensor]) for tensor in tensors])

    transfers = []
    has_changed = []
    for tensor, by_rank in zip(tensors, zip(*checksums, strict=True), strict=True):
        hops = _plan_hops([number == by_rank[source] for number in by_rank], node_of_rank, source)
        has_changed.append(by_rank[world.rank] != by_rank[source])
        if hops:
            transfers.append((tensor, hops))

    if transfers:
        _send_(transfers, world)
    return has_changed


def _send_(transfers: Sequence[tuple[Tensor, list[Hop]]], world: World) -> None:
    """Send each tensor along its hops. One rank of each node logs the progress."""
    report_progress = None
    if world.local_rank == 0:
        n_bytes = sum(tensor.nbytes * len(hops) for tensor, hops in transfers)
        report_progress = _log_transfer("the fragments of the outer state that differ between workers", n_bytes)

    n_sent = 0
    for tensor, hops in transfers:
        on_host = tensor.to(CPU)
        for piece in on_host.view(torch.uint8).split(PIECE_BYTES):
            send_along_(hops, piece, world)
            n_sent += len(piece) * len(hops)
            if report_progress:
                report_progress(n_sent)
        tensor.copy_(on_host)


def _plan_hops(is_correct: Sequence[bool], node_of_rank: Sequence[int], source: int) -> list[Hop]:
    """Return the sends, in order, that correct all ranks. Only the source sends to another node."""
    sender_on_node = {node: rank for rank, node in enumerate(node_of_rank) if is_correct[rank]}

    hops = []
    for rank, node in enumerate(node_of_rank):
        if not is_correct[rank]:
            hops.append(Hop(sender_on_node.get(node, source), rank))
            sender_on_node[node] = rank
    return hops
