"""The learning rate as a pure function of the step."""

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from config import LRSchedule


def lr_at(step: int, schedule: "LRSchedule", n_steps: int) -> float:
    """Return the learning rate of a 0-based step. A linear warmup is followed by one of these:

        cosine     cosine decay (Loshchilov & Hutter 2017)
        constant   no decay
        wsd        a stable phase at the peak rate, and a linear decay in the last decay_steps

    The rate is exactly schedule.lr at step warmup_steps - 1, and a decay ends exactly at schedule.eta_min. Until its
    decay, "wsd" equals "constant", so a cool-down can branch off either at any step.
    """
    warmup_steps = schedule.warmup_steps
    if warmup_steps >= n_steps:
        raise ValueError(f"warmup_steps = {warmup_steps} must be below n_steps = {n_steps}")
    if not 0 <= step < n_steps:
        raise ValueError(f"step = {step} is not in [0, {n_steps})")

    if step < warmup_steps:
        return schedule.lr * ((step + 1) / warmup_steps)

    if schedule.name == "constant":
        return schedule.lr

    if schedule.name == "wsd":
        decay_steps = schedule.count_decay_steps(n_steps)
        steps_left = n_steps - 1 - step
        if steps_left >= decay_steps:
            return schedule.lr
        return schedule.eta_min + (schedule.lr - schedule.eta_min) * (steps_left / decay_steps)

    progress = (step + 1 - warmup_steps) / (n_steps - warmup_steps)  # in (0, 1]
    return schedule.eta_min + (schedule.lr - schedule.eta_min) * 0.5 * (1 + math.cos(math.pi * progress))
