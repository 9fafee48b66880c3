"""The interface of the two ways in which DiLoCo averages the workers' changes: blocking, and streaming."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from torch import Tensor

from decent.backend import InFlight
from decent.diloco.rates import OuterRates
from decent.transport.background import Instant


class Change(NamedTuple):
    """The mean change of consecutive parameters."""

    buffer_index: int
    span: slice
    d: Tensor
    small: Tensor | None = None  # the positions in d that move to the plain mean


class MeanChange(Protocol):
    """Computes d, the weighted mean of z - x_i over the workers. All ranks call its methods together.

    The methods that have a default here matter only to a mean that is computed in the background.
    """

    def default_rates(self, step: int) -> OuterRates:
        """Return the outer rates that suit the changes after this step."""
        ...

    def start(self, step: int) -> list[Change]:
        """Start averaging what is due after this step. Return the results that are ready at once."""
        ...

    def resume(self, in_flight: InFlight) -> None:
        """Continue from state(), once x_i, z and v have been loaded."""
        ...

    @property
    def fragments(self) -> int | None:
        """The current number of fragments."""
        return None

    def finish(self, step: int, backward_ended: Instant | None) -> list[Change]:
        """Wait for the results that were not ready at once, and return them."""
        return []

    def state(self, step: int) -> InFlight:
        """Return what a checkpoint needs besides x_i, z and v."""
        return {}

    def wait(self, step: int) -> None:
        """Wait for the results, and keep them for finish()."""
        return

    def drop(self) -> None:
        """Wait for the results, and discard them."""
        return

    def weigh(self, weights: Sequence[float]) -> None:
        """Note that the ranks' weights have changed."""
        return

    def follow_layout(self) -> None:
        """Note that the flat buffers have been replaced."""
        return

    def exclude_pause(self) -> None:
        """Note that training has paused, which must not be timed as compute."""
        return
