"""The mean of all ranks' models over slow links. It shows its progress, and can be sent in half the bytes.

One rank speaks for each machine, with the mean of that machine's ranks. Each machine owns a shard of every piece:

1. It sends the other shards to their owners.
2. It adds up its own shard in float32, and sends the result to all.

That takes the bytes of a ring all-reduce. But a value is rounded only twice, however many machines there are.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Self

import torch
import torch.distributed as dist
from torch import Tensor

from decent.ranks.groups import CPU, ensure_cpu_group
from decent.ranks.transfer_log import log_transfer
from decent.ranks.waiting import as_network_error, run_interruptibly
from decent.ranks.world import World

PIECE_NUMEL = 2**21

# gloo matches the messages of one tag in order.
_SHARD_TAG = 1
_RESULT_TAG = 2


def mean_over_machines_(world: World, x: Tensor, weight: float, *, in_float16: bool) -> None:
    """Replace a tensor with its weighted mean over all ranks, bitwise identical on each. A collective.

    Args:
        in_float16: whether to send a float32 tensor in float16, if its values fit.
    """
    values = x.to(CPU).flatten()
    fits_float16 = x.dtype == torch.float32 and max(map(abs, values.aminmax())) <= torch.finfo(torch.float16).max
    per_rank = world.all_gather((world.node_ranks[0], float(weight), bool(fits_float16)))
    speakers, weights, all_fit = zip(*per_rank, strict=True)
    dtype = torch.float16 if in_float16 and all(all_fit) else x.dtype

    machine_weights = dict.fromkeys(speakers, 0.0)
    for speaker, rank_weight in zip(speakers, weights, strict=True):
        machine_weights[speaker] += rank_weight / sum(weights)
    local_weights = {rank: weights[rank] for rank in world.node_ranks}

    if world.rank in speakers:
        talk = partial(_speak_, values, dtype, local_weights=local_weights, machine_weights=machine_weights)
    else:
        talk = partial(_listen_, values, speaker=speakers[world.rank])
    run_interruptibly(talk, CPU)
    x.copy_(values.view(x.shape))


def _listen_(values: Tensor, *, speaker: int) -> None:
    """Hand the values to this machine's speaker. The mean returns in pieces, so that no wait runs into the timeout."""
    _wait([_send(values, speaker, _SHARD_TAG)])
    _wait([_receive(piece, speaker, _RESULT_TAG) for piece in values.split(PIECE_NUMEL)])


def _speak_(
    values: Tensor, dtype: torch.dtype, *, local_weights: Mapping[int, float], machine_weights: Mapping[int, float]
) -> None:
    listeners = [rank for rank in local_weights if rank != dist.get_rank()]
    weight_so_far = local_weights[dist.get_rank()]
    for rank in listeners:
        received = torch.empty_like(values)
        _wait([_receive(received, rank, _SHARD_TAG)])
        weight_so_far += local_weights[rank]
        values.lerp_(received, local_weights[rank] / weight_so_far)

    n_machines = len(machine_weights)
    n_bytes = 2 * (n_machines - 1) * len(values) * dtype.itemsize // n_machines
    report_progress = log_transfer(f"this machine's part of the mean in {str(dtype).removeprefix('torch.')}", n_bytes)

    # All receives come first. gloo announces each to the sender, and that message must not queue behind data.
    pieces = [_Piece(piece, dtype, machine_weights) for piece in values.split(PIECE_NUMEL)]
    sent = _running_ahead(map(_Piece.send_shards, pieces))
    summed = _running_ahead(map(_Piece.send_result, sent))
    for n_done, piece in enumerate(summed, start=1):
        mean = piece.finish_()
        _wait([_send(mean, rank, _RESULT_TAG) for rank in listeners])
        report_progress(n_bytes * n_done // len(pieces))


def _running_ahead(stage: Iterator[_Piece]) -> Iterator[_Piece]:
    """Yield each piece once the next has passed the stage too, so that the link stays busy during a wait for it."""
    previous = next(stage)
    for piece in stage:
        yield previous
        previous = piece
    yield previous


class _Piece:
    """A part of the values on its way through both phases. Creating it posts its receives.

    Args:
        weights: by the rank of each machine's speaker. They sum to 1.
    """

    def __init__(self, values: Tensor, dtype: torch.dtype, weights: Mapping[int, float]) -> None:
        self._values = values
        self._weights = weights
        self._rank = dist.get_rank()
        self._peers = [rank for rank in weights if rank != self._rank]

        self._mean = torch.empty_like(values, dtype=dtype)
        self._shards = dict(zip(weights, values.tensor_split(len(weights)), strict=True))
        self._results = dict(zip(weights, self._mean.tensor_split(len(weights)), strict=True))
        self._received = {peer: torch.empty_like(self._results[self._rank]) for peer in self._peers}

        self._arriving_shards = [_receive(self._received[peer], peer, _SHARD_TAG) for peer in self._peers]
        self._pending = [_receive(self._results[peer], peer, _RESULT_TAG) for peer in self._peers]

    def send_shards(self) -> Self:
        self._pending += [_send(self._shards[peer].to(self._mean.dtype), peer, _SHARD_TAG) for peer in self._peers]
        return self

    def send_result(self) -> Self:
        _wait(self._arriving_shards)
        total = self._shards[self._rank] * self._weights[self._rank]
        for peer in self._peers:
            total.add_(self._received.pop(peer), alpha=self._weights[peer])

        result = self._results[self._rank].copy_(total)
        self._pending += [_send(result, peer, _RESULT_TAG) for peer in self._peers]
        return self

    def finish_(self) -> Tensor:
        """Overwrite the values with the mean, and return them."""
        _wait(self._pending)
        return self._values.copy_(self._mean)


def _send(tensor: Tensor, rank: int, tag: int) -> dist.Work:
    with as_network_error():
        return _group().send([tensor], rank, tag)


def _receive(tensor: Tensor, rank: int, tag: int) -> dist.Work:
    with as_network_error():
        return _group().recv([tensor], rank, tag)


def _wait(works: list[dist.Work]) -> None:
    """Wait for messages in order, and empty the list, which frees their tensors."""
    with as_network_error():
        while works:
            works.pop(0).wait()


def _group() -> dist.ProcessGroup:
    group = ensure_cpu_group() or dist.group.WORLD
    assert group is not None
    return group
