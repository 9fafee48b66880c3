"""What a loss is worth in steps, from runs of several lengths that each have a complete schedule.

Between two such runs, the loss is taken to be linear in the logarithm of the steps. Nothing is extrapolated.
"""

from typing import Literal, NamedTuple

import numpy as np

Curve = dict[int, float]  # The mean final loss of the runs of each number of steps.


class Speedup(NamedTuple):
    """A ratio of times. If the loss lies outside DDP's runs, it is only known to be "over" or "under" the value."""

    value: float
    bound: Literal["", "over", "under"] = ""

    def __str__(self) -> str:
        return f"{self.bound} {self.value:.2f}".lstrip()


def find_speedup(loss: float, ddp_curve: Curve, step_speedup: float) -> Speedup:
    """Return the speedup of a method that ends at `loss`.

    Args:
        step_speedup: the cost of DDP's longest run divided by the method's. With equally many steps, that is the
            ratio of their step times.
    """
    shortest = min(ddp_curve)
    longest = max(ddp_curve)
    if loss < ddp_curve[longest]:
        return Speedup(step_speedup, "over")
    if loss > ddp_curve[shortest]:
        return Speedup(step_speedup * shortest / longest, "under")
    return Speedup(step_speedup * _steps_to_reach(loss, ddp_curve) / longest)


def _steps_to_reach(loss: float, curve: Curve) -> float:
    """Return the length of a run that ends at this loss, which lies between those of the curve's ends."""
    steps = sorted(curve, reverse=True)
    losses = [curve[n_steps] for n_steps in steps]
    if losses != sorted(losses):
        raise ValueError(f"a longer run has ended at a higher loss, so the steps are ambiguous: {curve}")

    return float(np.exp(np.interp(loss, losses, np.log(steps))))
