"""Completing a codec that has only the basic methods: stage(), encode(), empty_message(), average() and commit().

If such a codec has a state, it keeps that in its attribute `past`, and takes it back in restart().
"""

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from decent.backend import CodecState
from decent.codecs.base import Fragment, ParameterCodec, Staged


def with_defaults(codec: Any) -> ParameterCodec:
    """Return a codec that has all members of ParameterCodec: the given one if it does, and otherwise an adapter."""
    has_default_state = getattr(type(codec), "state", None) is ParameterCodec.state
    keeps_state_in_past = has_default_state and "past" in vars(codec)
    is_complete = hasattr(codec, "handshake_values") and not keeps_state_in_past
    return codec if is_complete else BasicCodec(codec)


class BasicCodec(ParameterCodec):
    """Passes the basic methods on to `inner`, and has the defaults for the rest."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner
        self.is_stateful = getattr(inner, "is_stateful", False)
        self.changes_state_in_flight = self.is_stateful
        self.has_sharded_state = self.is_stateful  # It may be so, and then every rank must save its own.

    def stage(self, x: Tensor, fragment: Fragment, chunk_size: int, *, repeats: bool) -> Staged:
        return self.inner.stage(x, fragment, chunk_size, repeats=repeats)

    def encode(self, x: Tensor, side_info: Tensor | None, /) -> Tensor:
        return self.inner.encode(x, side_info)

    def empty_message(self, x: Tensor, /) -> Tensor:
        return self.inner.empty_message(x)

    def average(
        self, x: Tensor, sent: Tensor, received: Tensor, side_info: Tensor | None, weight: float, /, out: Tensor
    ) -> None:
        self.inner.average(x, sent, received, side_info, weight, out=out)

    def commit(self, staged: Staged, fragment: Fragment) -> Tensor:
        return self.inner.commit(staged, fragment)

    def state(self, *, all_in_flight: bool = False) -> CodecState:
        return dict(self.inner.past)

    def restart(self, common: Sequence[Tensor], past: CodecState | None = None) -> None:
        self.inner.restart(common, past)
