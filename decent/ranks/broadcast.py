"""Broadcasting many tensors in few messages. On a slow link, one message per tensor would cost a round trip each."""

from collections.abc import Iterable, Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from decent.ranks.waiting import wait_for_work

MESSAGE_BYTES = 2**24  # On a GPU, timeout_s applies to one message, so a slow link is not taken for a hang.


@torch.no_grad()
def broadcast_(tensors: Sequence[Tensor], *, via: torch.device, timeout_s: float | None) -> None:
    """Overwrite tensors with rank 0's. A collective. They are sent as bytes, so they may have any dtype.

    Args:
        via: the device from which the default process group sends.
    """
    contiguous = [tensor.contiguous() for tensor in tensors]
    pieces = [piece for tensor in contiguous for piece in tensor.view(-1).view(torch.uint8).split(MESSAGE_BYTES)]

    for bucket in _fill_buckets(pieces):
        message = torch.cat([piece.to(via) for piece in bucket])
        wait_for_work(dist.broadcast(message, src=0, async_op=True), via, timeout_s)
        for piece, values in zip(bucket, message.split([len(piece) for piece in bucket]), strict=True):
            piece.copy_(values)

    for tensor, received in zip(tensors, contiguous, strict=True):
        if received is not tensor:
            tensor.copy_(received)


def _fill_buckets(pieces: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Yield consecutive pieces that together have at most MESSAGE_BYTES."""
    bucket: list[Tensor] = []
    n_bytes = 0
    for piece in pieces:
        if n_bytes + len(piece) > MESSAGE_BYTES:
            yield bucket
            bucket = []
            n_bytes = 0
        bucket.append(piece)
        n_bytes += len(piece)

    if bucket:
        yield bucket
