"""Sending saved tensors to the ranks that lack them. They arrive as data: a file of torch.save would be a pickle."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decent.ranks.collectives import PIECE_BYTES, Hop, plan_transfers, send_along_
from decent.ranks.transfer_log import log_transfer
from decent.ranks.world import World
from decent.run.checkpoint.storage import list_tensors, map_tensors
from decent.run.progress import announce
from decent.run.weights.pretrained import SavedModel


def send_model(world: World, saved: SavedModel | None, *, holders: Sequence[int], what: str) -> SavedModel:
    """Return on all ranks, bitwise, the model that the holders pass. A collective, which sends it once per node."""
    weights = dict(sorted(saved.read_weights().items())) if saved else {}
    description = (saved.sizes, saved.code, map_tensors(lambda tensor: tensor.to("meta"), weights)) if saved else None
    description = world.broadcast(description, holders[0])
    assert description is not None
    sizes, code, skeleton = description

    hops = plan_transfers(world.find_nodes(), holders, relays=())
    is_sender = any(hop.source == world.rank for hop in hops)
    values = list_tensors(weights) if is_sender else []
    received = send_tensors(world, list_tensors(skeleton), values, hops=hops, what=what)
    if saved:
        return saved

    weights = map_tensors(lambda _: next(received), skeleton)
    return SavedModel(sizes, lambda: weights, code=code)


def send_tensors(
    world: World, templates: Sequence[Tensor], values: Sequence[Tensor], *, hops: Sequence[Hop], what: str
) -> Iterator[Tensor]:
    """Send tensors in one buffer, and return them. A collective. Only a destination may read the result.

    Args:
        templates: meta tensors with the shapes and dtypes to send, the same on all ranks.
        values: the tensors on a rank at which hops begin, and none on the others.
    """
    sizes = [template.nbytes for template in templates]
    message = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu")
    slots = message.split(sizes)
    for tensor, template, slot in zip(values, templates, slots, strict=False):
        slot.copy_(tensor.detach().to("cpu", template.dtype).contiguous().view(-1).view(torch.uint8))

    announce(None)
    report_progress = log_transfer(what, len(message))
    for start in range(0, len(message), PIECE_BYTES):
        send_along_(hops, message[start : start + PIECE_BYTES], world)
        report_progress(start + PIECE_BYTES)
    return (slot.clone().view(like.dtype).view(like.shape) for slot, like in zip(slots, templates, strict=True))
