"""Resuming a user's own schedule, whether the loop computes it, replays a scheduler, or saves one.

    start_loop         the optimizer's groups hold their settings as they were built, as in a new run
    the user's code    may read its peak rate there, or step a scheduler up to the present
    the loop begins    the settings that this code has left alone get their saved values

A saved scheduler gets its whole state back, including its length. So a checkpoint records how that was built, and a
resume refuses if loading has undone a change.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

SchedulerValues = dict[str, str]  # each plain value in a scheduler's state as text, by its path

# The entries of torch's schedulers that may follow the configuration, and that step() never changes.
_TORCH_SETTINGS = {"T_max", "T_0", "eta_min", "step_size", "total_iters", "total_steps", "milestones", "_milestones"}


@dataclass
class PendingSetting:
    """An entry of a parameter group that holds its built value, until restore_() gives it the saved one."""

    group: dict[str, Any]
    key: str
    built: Any
    saved: Any

    @classmethod
    def hold_back_(cls, group: dict[str, Any], key: str, *, built: object) -> PendingSetting:
        """Replace a loaded entry with the value that copy_setting() has taken before loading."""
        pending = cls(group, key, built=built, saved=copy_setting(group[key]))
        pending._set_(built)
        return pending

    @property
    def is_untouched(self) -> bool:
        current = self.group[self.key]
        if isinstance(current, Tensor) and isinstance(self.built, Tensor):
            return current.equal(self.built)
        return current is self.built

    def restore_(self) -> None:
        if self.is_untouched:
            self._set_(self.saved)

    def _set_(self, value: object) -> None:
        current = self.group[self.key]
        if isinstance(current, Tensor) and isinstance(value, Tensor):
            current.detach().copy_(value)  # A compiled or captured step reads this very tensor.
        else:
            self.group[self.key] = value


def copy_setting(value: object) -> object:
    return value.detach().clone() if isinstance(value, Tensor) else value


def describe_scheduler(state: Mapping[str, Any]) -> SchedulerValues:
    return dict(_list_plain_values(state, path=""))


def guess_initial_values(saved_state: Mapping[str, Any]) -> SchedulerValues:
    """Return what is known of how a scheduler was built, for a checkpoint of version 0.16 or older."""
    values = describe_scheduler(saved_state)
    return {path: value for path, value in values.items() if _TORCH_SETTINGS.intersection(path.split("."))}


def list_undone_changes(*, earlier: SchedulerValues, built: SchedulerValues, loaded: SchedulerValues) -> list[str]:
    """Return the settings of a scheduler that are now built otherwise, but have their earlier values after loading."""
    return [
        f"{path} = {built[path]} in place of {value}"
        for path, value in earlier.items()
        if built.get(path, value) != value and loaded.get(path) == value
    ]


def _list_plain_values(value: object, *, path: str) -> Iterator[tuple[str, str]]:
    """Yield the numbers and strings in a state. The repr of anything else may differ between two processes."""
    if isinstance(value, int | float | str):
        yield path, str(value)
    elif isinstance(value, Mapping) and all(isinstance(key, int) for key in value):  # MultiStepLR's milestones
        yield path, str(sorted(value))
    elif isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _list_plain_values(item, path=f"{path}.{key}" if path else str(key))
