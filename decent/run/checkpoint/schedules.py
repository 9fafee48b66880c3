"""Continuing a user's own schedule, with today's learning rate and weight decay.

A schedule notes the value from which it starts: torch's as "initial_lr" in each group, and as `base_lrs`. It prefers
that note to the setting, and may fail without it. So a note is restored, but changes by the same factor as its setting.
"""

import copy
import re
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from decent.run.checkpoint.group_tensors import describe_value

_NAMES_OF_NOTES = {
    "lr": re.compile(r".+_(lr|learning_rate)|lr_?(0|init|initial|base|peak|orig)"),
    "weight_decay": re.compile(r".+_(wd|weight_decay)|(wd|weight_decay)_?(0|init|initial|base|peak|orig)"),
}
_ONE_CYCLE_NOTES = {"initial_lr", "max_lr", "min_lr"}  # OneCycleLR either overwrites these, or needs them.


def update_notes(
    entries: Mapping[str, Any], *, settings: Mapping[str, Any], earlier: Mapping[str, str]
) -> dict[str, Any]:
    """Return the entries that a group has gained in training, with the notes among them adapted to today's settings.

    A note is left out if it is unknown how its setting has changed. The schedule then takes it again.

    Args:
        earlier: the repr of the settings with which the entries were saved. Version 0.9 recorded none.
    """
    is_one_cycle = entries.keys() >= _ONE_CYCLE_NOTES

    updated = {}
    for key, value in entries.items():
        name = _find_setting(key, value, settings=settings, earlier=earlier)
        if name is None or describe_value(settings[name]) == earlier.get(name):
            updated[key] = value
        elif describe_value(value) == earlier.get(name):
            updated[key] = copy.deepcopy(settings[name])
        elif (factor := find_factor(settings[name], earlier.get(name))) is not None:
            updated[key] = value * factor
        elif describe_value(value) == describe_value(settings[name]) or (is_one_cycle and key in _ONE_CYCLE_NOTES):
            updated[key] = value
    return updated


def find_factor(value: Any, earlier: str | None) -> float | None:
    """Return the ratio of a number to the one whose repr is given, or None if there is none."""
    if describe_value(value) == earlier:
        return 1.0
    try:
        return float(value) / float(earlier or "")
    except (TypeError, ValueError, ZeroDivisionError):
        return None


def continue_schedulers_(schedulers: Sequence[LRScheduler], factors: Sequence[float]) -> None:
    """Scale the rates of an optimizer's loaded schedulers by each group's factor, and set those of the current step."""
    stages = {stage for scheduler in schedulers for stage in _list_stages(scheduler)}
    for scheduler in {*schedulers, *stages}:
        for name in ("base_lrs", "max_lrs", "_last_lr"):
            if rates := _read_rates(scheduler, name, n_groups=len(factors)):
                setattr(scheduler, name, [rate * factor for rate, factor in zip(rates, factors, strict=True)])

    outermost = set(schedulers) - stages
    if len(outermost) != 1:  # Only the loop knows which of several has set the rates last.
        return

    [scheduler] = outermost
    rates = _read_rates(scheduler, "_last_lr", n_groups=len(factors))
    for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=False):
        if isinstance(group["lr"], Tensor):
            group["lr"].fill_(rate)
        else:
            group["lr"] = rate


def _list_stages(scheduler: LRScheduler) -> list[LRScheduler]:
    """Return all schedulers inside a SequentialLR or a ChainedScheduler."""
    return [inner for stage in getattr(scheduler, "_schedulers", []) for inner in (stage, *_list_stages(stage))]


def _read_rates(scheduler: LRScheduler, name: str, *, n_groups: int) -> list[float]:
    """Return an attribute with a rate for each group, or [] if the scheduler lacks it, or the groups have changed."""
    rates = vars(scheduler).get(name)
    return rates if isinstance(rates, list) and len(rates) == n_groups else []


def _find_setting(key: str, value: object, *, settings: Mapping[str, Any], earlier: Mapping[str, str]) -> str | None:
    """Return the setting of which an entry is a note, judging by its name and then by its value, or None for state."""
    for name, pattern in _NAMES_OF_NOTES.items():
        if name in settings and pattern.fullmatch(key) and isinstance(value, float | Tensor):
            return name

    is_distinctive = isinstance(value, float | tuple) and value not in (0, 1)
    originals = [name for name in settings if describe_value(value) == earlier.get(name)]
    return originals[0] if is_distinctive and len(originals) == 1 else None
