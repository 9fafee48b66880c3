"""Continuing a user's own schedule, with today's learning rate and weight decay.

A schedule notes the value from which it starts: torch's as "initial_lr" in each group, and as `base_lrs`. It prefers
that note to the setting, and may fail without it. So a note is restored, but changes by the same factor as its setting.
"""

import copy
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from decent.run.checkpoint.group_tensors import describe_value

Rate = float | Tensor
SavedState = Mapping[str, Any]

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

    # An older train.py builds its groups with a rate of 0, which version 0.10 recorded. That is no sign of a change, so
    # the notes stay. With a factor of 0, however, the rate really was 0.
    had_no_rate = earlier.get("lr") in ("0", "0.0") and earlier.get("lr_factor") != "0.0"

    updated = {}
    for key, value in entries.items():
        name = _find_setting(key, value, settings=settings, earlier=earlier)
        if name is None or describe_value(settings[name]) == earlier.get(name) or (name == "lr" and had_no_rate):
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


def continue_schedulers_(
    schedulers: Mapping[LRScheduler, SavedState], factors: Sequence[float], *, saved_rates: Sequence[Rate]
) -> None:
    """Scale the rates that an optimizer's schedulers have loaded, and give the groups those of the current step.

    Args:
        factors: each group's peak rate over the saved one.
        saved_rates: those of the groups when they were saved.
    """
    stages = dict(stage for scheduler, saved in schedulers.items() for stage in _list_stages(scheduler, saved))
    outermost = [scheduler for scheduler in schedulers if scheduler not in stages]

    if len(outermost) == 1:  # Only the loop knows which of several has set the rates last.
        [scheduler] = outermost
        last_rates = _list_loaded_rates(scheduler, "_last_lr", schedulers[scheduler], n_groups=len(factors))
        groups = scheduler.optimizer.param_groups
        for group, rate, saved_rate, factor in zip(groups, last_rates, saved_rates, factors, strict=False):
            if _is_same_rate(rate, saved_rate):  # Otherwise the loop overrides the scheduler in this group.
                _set_rate_(group, rate * factor)

    for scheduler, saved in {**schedulers, **stages}.items():
        for name in ("base_lrs", "max_lrs", "_last_lr"):
            if rates := _list_loaded_rates(scheduler, name, saved, n_groups=len(factors)):
                setattr(scheduler, name, [rate * factor for rate, factor in zip(rates, factors, strict=True)])


def _set_rate_(group: dict[str, Any], rate: Rate) -> None:
    if isinstance(group["lr"], Tensor):
        group["lr"].fill_(float(rate))
    else:
        group["lr"] = rate


def _list_stages(scheduler: LRScheduler, saved: SavedState) -> list[tuple[LRScheduler, SavedState]]:
    """Return all schedulers inside a SequentialLR or a ChainedScheduler, each with its saved state."""
    stages = zip(getattr(scheduler, "_schedulers", []), saved.get("_schedulers", []), strict=False)
    return [inner for stage in stages for inner in (stage, *_list_stages(*stage))]


def _list_loaded_rates(scheduler: LRScheduler, name: str, saved: SavedState, *, n_groups: int) -> list[Rate]:
    """Return an attribute with a saved rate for each group, or []. A user's load_state_dict() may keep today's."""
    rates = vars(scheduler).get(name)
    saved_rates = saved.get(name)
    if not (isinstance(rates, list) and isinstance(saved_rates, list) and len(rates) == len(saved_rates) == n_groups):
        return []
    return rates if all(map(_is_same_rate, rates, saved_rates)) else []


def _is_same_rate(a: object, b: object) -> bool:
    """Return whether both are rates, which Adafactor's groups lack, and are equal up to float32's rounding."""
    return isinstance(a, int | Rate) and isinstance(b, int | Rate) and math.isclose(a, b, rel_tol=1e-6)


def _find_setting(key: str, value: object, *, settings: Mapping[str, Any], earlier: Mapping[str, str]) -> str | None:
    """Return the setting of which an entry is a note, judging by its name and then by its value, or None for state."""
    for name, pattern in _NAMES_OF_NOTES.items():
        if name in settings and pattern.fullmatch(key) and isinstance(value, float | Tensor):
            return name

    is_distinctive = isinstance(value, float | tuple) and value not in (0, 1)
    originals = [name for name in settings if describe_value(value) == earlier.get(name)]
    return originals[0] if is_distinctive and len(originals) == 1 else None
