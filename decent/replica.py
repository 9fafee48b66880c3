"""The part that gossip and DiLoCo share: a copy of the model per rank, which drifts apart from the others."""

import math
from collections.abc import Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent.backend import Traffic
from decent.background import mark
from decent.checksum import are_equal
from decent.ranks.liveness import blame
from decent.ranks.waiting import wait_for_work
from decent.ranks.world import World
from decent.topology import BLOCK

ALIGNMENT = 32  # Parameters start at multiples of this many elements (128 bytes in float32), for vectorized kernels.
SCRATCH_NUMEL = 2**24  # Work that needs temporary copies proceeds in pieces of this size.
COLLECTIVE_NUMEL = 2**22  # On a GPU, timeout_s applies to pieces of this size, so a slow link is not taken for a hang.


class Replica(nn.Module):
    """Holds a module whose parameters are views of one flat buffer per dtype, and averages it over all ranks on demand.

    Creating it is a collective: all ranks start with rank 0's parameters and buffers. A subclass adds mix() and
    exchange(), which begin with _begin_mix() and _begin_exchange().

    Args:
        weights: how much each rank counts in the mean over all ranks. They average to 1.
    """

    def __init__(self, module: nn.Module, weights: Sequence[float], timeout_s: float | None) -> None:
        super().__init__()
        self.module = module
        self.weights = weights
        self.island_size = 1
        self.step = 0
        self.traffic = Traffic()
        self._timeout_s = timeout_s

        self._flat = flatten_parameters(module, multiple_of=dist.get_world_size() * BLOCK)
        self._device = self._flat[0].device
        self.last_change = mark(self._device)
        self._local_tensors: list[Tensor] = []  # this rank's own values, while averaged() puts the mean in the module

        # State for detecting calls in the wrong order.
        self._last_call: Literal["mix", "exchange"] | None = None
        self._writes_at_exchange = 0

        with blame(self.step, self._all_ranks):
            self._broadcast_from_rank_0()

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    def no_sync(self) -> AbstractContextManager[None]:
        """Do nothing: gradients are always local."""
        return nullcontext()

    def wait(self) -> None:
        """Wait for communication in the background, if the subclass has any."""

    @contextmanager
    def averaged(self) -> Generator[None]:
        """Make the module hold the exact mean of all ranks' models inside the block. A collective.

        The mean is bitwise identical on all ranks. Afterward each rank has its own values back, and the result of an
        exchange in flight is still valid, so evaluating does not change the training run.
        """
        self._require_local_parameters()
        self._require_flat_parameters()
        self.wait()

        # Average copies, so that the parameters stay intact if a rank is lost halfway.
        statistics = [buffer for buffer in self.module.buffers() if buffer.is_floating_point()]  # e.g. of batch norm
        tensors = [*self._flat, *statistics]
        copies = [tensor.clone() for tensor in tensors]
        self._mean_over_workers_(copies)

        _swap_(tensors, copies)
        self._local_tensors = copies
        try:
            yield
        finally:
            self._local_tensors = []
            _swap_(tensors, copies)
            self.last_change = mark(self._device)

    def consensus_distance(self) -> float:
        """Return sqrt(1/n sum_i |x_i - mean|^2) over all parameters. A collective.

        The measure is from Kong et al. 2021, "Consensus Control for Decentralized Deep Learning". It is cheap inside
        averaged(), where the mean is already known.
        """
        self.wait()
        holds_mean = bool(self._local_tensors)
        local_buffers = self._local_tensors[: len(self._flat)] if holds_mean else self._flat

        squared_distance = torch.zeros((), dtype=torch.float64, device=self._device)
        for buffer, local_buffer in zip(self._flat, local_buffers, strict=True):
            for piece, local_piece in zip(buffer.split(SCRATCH_NUMEL), local_buffer.split(SCRATCH_NUMEL), strict=True):
                mean = piece.clone()
                if not holds_mean:
                    self._mean_over_workers_([mean])
                squared_distance += torch.linalg.vector_norm(mean.sub_(local_piece), dtype=torch.float64) ** 2

        self._mean_over_workers_([squared_distance])
        return squared_distance.sqrt().item()

    def _broadcast_from_rank_0(self) -> None:
        # The first broadcast opens NCCL's connections between all ranks, which averaged() needs later.
        World.from_env().run_with_timeout(lambda: dist.broadcast(self._flat[0][:1], src=0), self._timeout_s)

        # Usually all ranks have made the same weights from the seed, or have read the same file.
        tensors = [*self._flat, *self.module.buffers()]
        ranks_agree = are_equal(tensors)
        if not ranks_agree:
            for piece in _pieces(tensors):
                wait_for_work(dist.broadcast(piece, src=0, async_op=True), piece.device, self._timeout_s)

    def _mean_over_workers_(self, tensors: list[Tensor]) -> None:
        """Replace each tensor with its weighted mean over all ranks. A collective."""
        with blame(self.step, self._all_ranks):
            ranks_agree = are_equal(tensors)
            if ranks_agree:  # as before the first step
                return

            for piece in _pieces(tensors):
                piece.mul_(self.weights[dist.get_rank()])
                wait_for_work(dist.all_reduce(piece, async_op=True), piece.device, self._timeout_s)
                piece.div_(dist.get_world_size())

    def _all_ranks(self) -> Iterable[int]:
        return range(dist.get_world_size())

    def _begin_mix(self) -> None:
        """Check that it is mix()'s turn, and that nothing has changed the parameters since exchange()."""
        self._take_turn("mix")

        were_written = self.step > 0 and self._count_writes() != self._writes_at_exchange

        # Checking the storages costs as much as the rest of mix(), so it normally runs only every 100 steps.
        if were_written or self.step % 100 == 0:
            self._require_flat_parameters()
        if were_written:
            raise RuntimeError("a parameter was changed after exchange(): call optimizer.step() after mix()")

    def _end_mix(self) -> None:
        """Note that mix() has ended: from here until exchange(), the optimizer may change the parameters."""

    def _buffers_changed(self) -> None:
        """Rebuild whatever refers to the flat buffers, which have been replaced. A collective.

        No exchange is in flight. The ranks may hold different parameters.
        """

    def _begin_exchange(self) -> None:
        """Check that it is exchange()'s turn, and count the step."""
        self._take_turn("exchange")
        self._writes_at_exchange = self._count_writes()
        self.step += 1
        self.last_change = mark(self._device)

    def _resume_at(self, step: int) -> None:
        """Behave as if exchange() had just been called for this step on the loaded parameters."""
        self._require_flat_parameters()
        self.step = step
        self._last_call = "exchange"
        self._writes_at_exchange = self._count_writes()

    def _take_turn(self, call: Literal["mix", "exchange"]) -> None:
        self._require_local_parameters()
        if call == self._last_call:
            other = "mix" if call == "exchange" else "exchange"
            raise RuntimeError(f"{call}() was called twice without {other}() in between")
        self._last_call = call

    def _count_writes(self) -> int:
        """Return how often the parameters were modified in place. Writes to the flat buffers do not count."""
        return sum(p._version for p in self.module.parameters())

    def _require_local_parameters(self) -> None:
        if self._local_tensors:
            raise RuntimeError("this call is not allowed inside averaged(), where the module holds the global mean")

    def _require_flat_parameters(self) -> None:
        storages = {buffer.untyped_storage().data_ptr() for buffer in self._flat}
        if any(p.untyped_storage().data_ptr() not in storages for p in self.module.parameters()):
            raise RuntimeError(
                "parameters were replaced: call .to() and load_state_dict(assign=True) before wrapping the module"
            )


def flatten_parameters(module: nn.Module, *, multiple_of: int = 1) -> list[Tensor]:
    """Make the parameters views of 1-D buffers, one per dtype. Return the buffers, zero-padded to a multiple."""
    parameters = list(module.parameters())  # Tied parameters appear once.
    buffers = []

    for dtype in sorted({p.dtype for p in parameters}, key=str):
        members = [p for p in parameters if p.dtype == dtype]
        sizes = [_round_up(p.numel(), ALIGNMENT) for p in members]
        buffer = torch.zeros(_round_up(sum(sizes), multiple_of), dtype=dtype, device=members[0].device)

        for p, slot in zip(members, buffer[: sum(sizes)].split(sizes), strict=True):
            p.data = slot[: p.numel()].view(p.shape).copy_(p.detach())
        buffers.append(buffer)

    return buffers


def _round_up(n: int, multiple: int) -> int:
    return math.ceil(n / multiple) * multiple


def _pieces(tensors: list[Tensor]) -> list[Tensor]:
    """Return views to pass to one collective each. gloo's timeout applies per message, so CPU tensors stay whole."""
    pieces = []
    for tensor in tensors:
        if tensor.is_cuda and tensor.is_contiguous():
            pieces += tensor.view(-1).split(COLLECTIVE_NUMEL)
        else:
            pieces.append(tensor)
    return pieces


def _swap_(xs: list[Tensor], ys: list[Tensor]) -> None:
    for x, y in zip(xs, ys, strict=True):
        x_pieces = torch.atleast_1d(x).split(SCRATCH_NUMEL)
        y_pieces = torch.atleast_1d(y).split(SCRATCH_NUMEL)
        for x_piece, y_piece in zip(x_pieces, y_pieces, strict=True):
            saved = x_piece.clone()
            x_piece.copy_(y_piece)
            y_piece.copy_(saved)
