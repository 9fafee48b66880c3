"""The warmup of a machine that has received the model in a handover, and so has fresh optimizers."""

from collections.abc import Generator, Iterable
from contextlib import contextmanager

from decent.run.interfaces import Stateful

WARMUP_STEPS = 20


@contextmanager
def warming_up(parts: Iterable[Stateful], steps_done: int) -> Generator[None]:
    """Lower the learning rates of all optimizers among the parts during the block.

    If an optimizer changes its own rate meanwhile, that change is kept.

    Args:
        steps_done: the number of steps since the handover.
    """
    factor = (steps_done + 1) / WARMUP_STEPS
    if factor >= 1:
        yield
        return

    # A wrapper around an optimizer shares its groups, and need not be one itself.
    groups = {id(group): group for part in parts for group in getattr(part, "param_groups", [])}
    rates = [(group, group["lr"]) for group in groups.values() if group.get("lr") is not None]
    for group, rate in rates:
        group["lr"] = rate * factor

    try:
        yield
    finally:
        for group, rate in rates:
            is_unchanged = group["lr"] == rate * factor
            group["lr"] = rate if is_unchanged else group["lr"] / factor
