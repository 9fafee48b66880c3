"""Codecs: how tensors are represented on the wire.

Two ranks average in a form in which the quantizer Q cannot move their mean, since one adds what the other subtracts:

    x_i <- x_i + W_ij (Q(x_j) - Q(x_i))
"""

from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from decent.backend import CodecState
from decent.modulo import REACH, plan_modulo
from decent.topology import BLOCK, Topology

GROUP = 128  # values that share a scale in AbsmaxInt8
INT4: torch.dtype = torch.int4  # pyright: ignore[reportAttributeAccessIssue]

# Exchanges per-block bounds. It returns their maximum over the local side, followed by those of each peer.
Compare = Callable[[Tensor], list[Tensor]]


class Codec(Protocol):
    def encode(self, x: Tensor, scales: Tensor | None, /) -> Tensor:
        """Return what is sent for x."""
        ...

    def average(
        self, x: Tensor, sent: Tensor, received: Tensor, scales: Tensor | None, weight: float, /, out: Tensor
    ) -> None:
        """Write the average of x and the peer's tensor, which has this weight, to `out`."""
        ...


class ParameterCodec(Codec, Protocol):
    """A codec for the parameter buffers, which may remember earlier exchanges."""

    is_stateful: bool
    past: CodecState

    def agree(
        self, x: Tensor, buffer_index: int, fragment: slice, chunk_size: int, compare: Compare, /, *, repeats: bool
    ) -> tuple[Tensor, Tensor | None]:
        """Agree with the peers on scales for x, a fragment of a buffer. Return room for its average, and the scales.

        `repeats` means that the state comes from a checkpoint that had this exchange in flight.
        """
        ...

    def restart(self, common: Sequence[Tensor], past: CodecState | None = None) -> None:
        """Reset the state: to `past` as far as that is given, and otherwise to buffers that all ranks share."""
        ...


def count_parts(gossip_every: int, comm_dtype: torch.dtype | None) -> int:
    """Return the number of fragments into which the parameters are split.

    int4 is implemented as int8 for half as many parameters per step. True 4-bit values would need coarser scales, and
    reach a higher loss.
    """
    return gossip_every * (2 if comm_dtype == INT4 else 1)


class Cast:
    """Sends values as they are, or cast to a floating-point dtype."""

    is_stateful = False

    def __init__(self, dtype: torch.dtype | None = None) -> None:
        self._dtype = dtype
        self.past: CodecState = {}

    def agree(self, x: Tensor, *_: object, repeats: bool) -> tuple[Tensor, None]:
        return torch.empty_like(x), None

    def encode(self, x: Tensor, scale: Tensor | None) -> Tensor:
        return x if self._dtype is None else x.to(self._dtype)

    def average(
        self, x: Tensor, ours: Tensor, theirs: Tensor, scale: Tensor | None, weight: float, out: Tensor
    ) -> None:
        if self._dtype is None:
            # This form needs no temporary, and allows `out` to be one of the inputs.
            torch.add(ours, theirs, alpha=weight / (1 - weight), out=out).mul_(1 - weight)
        else:
            torch.add(x, theirs.to(x.dtype).sub_(ours), alpha=weight, out=out)

    def restart(self, common: Sequence[Tensor], past: CodecState | None = None) -> None:
        pass


class ModuloInt8:
    """int8 for parameters: grid positions modulo 256, with one scale per block. See modulo.py for the proof.

    The state holds, for each buffer, the last "averages", and per block the bound on its change that this rank last
    "sent" and the largest bound that it "met" in that exchange.
    """

    is_stateful = True

    def __init__(self, topology: Topology, buffers: Sequence[Tensor]) -> None:
        self._grid = plan_modulo(topology)

        def zero_bounds() -> list[Tensor]:
            return [buffer.new_zeros(len(buffer) // BLOCK, dtype=torch.float32) for buffer in buffers]

        averages = [buffer.clone() for buffer in buffers]
        self.past: CodecState = {"averages": averages, "sent": zero_bounds(), "met": zero_bounds()}

    def agree(
        self, x: Tensor, i: int, part: slice, size: int, compare: Compare, *, repeats: bool
    ) -> tuple[Tensor, Tensor | None]:
        """See ParameterCodec.agree. The scales are (peers, blocks), or None if this round has no pairs."""
        blocks = slice(part.start // BLOCK, part.stop // BLOCK)
        last_average = self.past["averages"][i][part]
        local_bounds = self.past["sent"][i][blocks]
        largest_bounds = self.past["met"][i][blocks]

        # Bound each block's change since its last average. Going chunk by chunk keeps the temporaries small.
        if not repeats:
            for start in range(0, len(x), size):
                chunk = slice(start, start + size)
                chunk_blocks = slice(start // BLOCK, (start + size) // BLOCK)
                bounds = self._grid.bound(x[chunk], last_average[chunk], largest_bounds[chunk_blocks])
                local_bounds[chunk_blocks].copy_(bounds)

        side_bounds, *peer_bounds = compare(local_bounds.clone())
        largest_bounds.copy_(torch.stack([side_bounds, *peer_bounds]).amax(0))

        if not peer_bounds:
            return last_average, None
        return last_average, torch.stack([self._grid.width(side_bounds, bounds) for bounds in peer_bounds])

    def encode(self, x: Tensor, scales: Tensor | None) -> Tensor:
        assert scales is not None
        return self._grid.encode(x, scales)

    def average(
        self, x: Tensor, sent: Tensor, received: Tensor, scales: Tensor | None, weight: float, out: Tensor
    ) -> None:
        assert scales is not None
        self._grid.average(x, sent, received, scales, weight, out=out)

    @torch.no_grad()
    def restart(self, common: Sequence[Tensor], past: CodecState | None = None) -> None:
        zeros = [torch.zeros_like(bounds) for bounds in self.past["sent"]]
        new_state = {"averages": common, "sent": zeros, "met": zeros, **(past or {})}

        for name, new_tensors in new_state.items():
            # A checkpoint's list of averages is empty if the restarted exchange recomputes them.
            for tensor, new_tensor in zip(self.past[name], new_tensors, strict=False):
                tensor.copy_(new_tensor)


class AbsmaxInt8:
    """int8 for momentum and for DiLoCo's changes: absmax quantization with one scale per GROUP values.

    Fewer bits would harm AdamW, which divides the momentum by its magnitude.
    """

    def encode(self, x: Tensor, widths: Tensor | None = None) -> Tensor:
        """Return (groups, GROUP + 2) int8: one byte per value, then the group's scale as bfloat16."""
        groups = x.view(-1, GROUP)
        scales = (groups.abs().amax(1, keepdim=True) / REACH).clamp_(min=1e-30).bfloat16()  # (groups, 1)
        values = (groups / scales).clamp_(-REACH, REACH).round_().to(torch.int8)
        return torch.cat([values, scales.view(torch.int8)], dim=1)

    def decode(self, code: Tensor) -> Tensor:
        scales = code[:, GROUP:].contiguous().view(torch.bfloat16).float()
        return (code[:, :GROUP] * scales).view(-1)

    def average(
        self, x: Tensor, ours: Tensor, theirs: Tensor, widths: Tensor | None, weight: float, out: Tensor
    ) -> None:
        torch.add(x, self.decode(theirs).sub_(self.decode(ours)), alpha=weight, out=out)
