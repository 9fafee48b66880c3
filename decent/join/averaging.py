"""When the machines of a run average their models for an evaluation. `predict` applies the same rule."""

SLOW_AVERAGING_S = 60  # If an exact mean would take longer, the last one is sent in float16.

_MAX_AVERAGING_FRACTION = 0.05  # of the time between two evaluations
_NEGLIGIBLE_AVERAGING_S = 0.1


def is_mean_affordable(mean_s: float, between_evaluations_s: float) -> bool:
    """Return whether averaging the models for an evaluation takes a small enough part of the time."""
    return mean_s <= max(_NEGLIGIBLE_AVERAGING_S, _MAX_AVERAGING_FRACTION * between_evaluations_s)
