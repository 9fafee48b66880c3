"""The default learning rate and momentum of DiLoCo's outer step."""

import math
from typing import NamedTuple

_MAX_TUNED_WORKERS = 16
_MAX_MOMENTUM = 0.65
_MOMENTUM_FROM_STEP = 100


class OuterRates(NamedTuple):
    lr: float
    momentum: float

    def unless_given(self, lr: float | None, momentum: float | None) -> OuterRates:
        """Return these defaults, with the values that the user has given in their place."""
        return OuterRates(self.lr if lr is None else lr, self.momentum if momentum is None else momentum)


BLOCKING_RATES = OuterRates(lr=0.7, momentum=0.5)


def default_outer_rates(n_workers: int, n_fragments: int, step: int = _MOMENTUM_FROM_STEP) -> OuterRates:
    """Return the outer learning rate and momentum for streaming. An island counts as one worker.

    The mean of many noisy changes is shorter than each of them, so the rate grows with the workers. The inner
    optimizer's momentum already spans a few steps, so outer momentum pays only with more fragments than that.
    In the first steps, all workers move the token embedding far in one direction, and momentum would overshoot.
    The constants were fitted on a small GPT, for 2 to 16 workers and 1 to 128 fragments.
    """
    if n_workers == 1:
        return OuterRates(lr=1.0, momentum=0.0)  # The inner optimizer trains alone.

    momentum = min(max(0.0, 0.17 * math.log2(n_fragments / 2.5)), _MAX_MOMENTUM)
    lr = min(n_workers, _MAX_TUNED_WORKERS) ** (1 / 8) * (1 - 0.3 * momentum)
    if step < _MOMENTUM_FROM_STEP:
        momentum = 0.0

    # Rounding makes the values identical on all ranks, whatever their math library.
    return OuterRates(round(lr, 2), round(momentum, 2))
