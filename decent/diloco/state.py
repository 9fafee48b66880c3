"""DiLoCo's flat buffers, which have the layout of the parameters."""

from collections.abc import Sequence

import torch
from torch import Tensor

from decent.diloco.small import SmallValues
from decent.replica.flat import FlatParameters, find_padding, find_spans


class OuterState:
    """The state of the outer optimizer on one rank. It never communicates.

    Attributes:
        x: this rank's parameters, one buffer per dtype.
        z, v: the global parameters and the outer momentum, which are bitwise identical on all ranks.
        errors: the changes that this rank has yet to send. Only streaming has them.
        sizes: the length of each buffer, up to the end of its last parameter.
        small: where each buffer has small tensors. Without `exempt_small`, no tensor counts as one.
        by_parameter: each parameter's part of z, v and the errors.
    """

    def __init__(self, layout: FlatParameters, *, streaming: bool, exempt_small: bool) -> None:
        self._layout = layout
        self._streaming = streaming
        self._exempt_small = exempt_small
        self.by_parameter: dict[Tensor, list[Tensor]] = {}
        self.follow_layout()

    def views_of(self, buffer_index: int, span: slice) -> tuple[Tensor, Tensor, Tensor]:
        """Return x_i, z and v for a span of one buffer."""
        return self.x[buffer_index][span], self.z[buffer_index][span], self.v[buffer_index][span]

    def clear_padding_(self) -> None:
        """Undo what a codec without a level for zero does to the zeros between the parameters."""
        for x_i, z, padding in zip(self.x, self.z, self._padding, strict=True):
            x_i.index_fill_(0, padding, 0)
            z.index_fill_(0, padding, 0)

    @torch.no_grad()
    def load_(self, saved: list[list[Tensor]] | None) -> None:
        """Load z and v. None starts from this rank's parameters, without momentum."""
        z, v = saved or (self.x, None)
        restore_(self.z, z)
        restore_(self.v, v)

    @torch.no_grad()
    def follow_layout(self) -> list[Tensor]:
        """Make new buffers in the parameters' layout, with the same state. Return the z of parameters that had none."""
        self.x = self._layout.buffers
        self.z = [x_i.to(self._dtype_for(x_i), copy=True) for x_i in self.x]
        self.v = [torch.zeros_like(z) for z in self.z]
        self.errors = [torch.zeros_like(z) for z in self.z] if self._streaming else []
        self._padding = [find_padding(x_i, self._layout) for x_i in self.x]

        spans_by_buffer = [find_spans(x_i, self._layout) for x_i in self.x]
        self.sizes = [max((span.stop for span in spans.values()), default=0) for spans in spans_by_buffer]
        self.small = [SmallValues(spans if self._exempt_small else {}, self.x[0].device) for spans in spans_by_buffer]

        old = self.by_parameter
        state = [self.z, self.v, self.errors] if self._streaming else [self.z, self.v]
        self.by_parameter = {
            p: [buffers[index][span] for buffers in state]
            for index, spans in enumerate(spans_by_buffer)
            for p, span in spans.items()
        }
        for p in old.keys() & self.by_parameter.keys():
            restore_(self.by_parameter[p], old[p])
        return [z for p, (z, *_) in self.by_parameter.items() if p not in old]

    def _dtype_for(self, x_i: Tensor) -> torch.dtype:
        """Return the dtype of z and v. With streaming, an outer step is often too small for 16 bits."""
        return torch.promote_types(x_i.dtype, torch.float32) if self._streaming else x_i.dtype


def restore_(buffers: Sequence[Tensor], saved: Sequence[Tensor] | None) -> None:
    """Copy saved flat buffers, which another number of ranks may have padded to another length. None means zeros."""
    for index, buffer in enumerate(buffers):
        values = buffer[:0] if saved is None else saved[index][: len(buffer)]
        buffer[: len(values)].copy_(values)
        buffer[len(values) :].zero_()
