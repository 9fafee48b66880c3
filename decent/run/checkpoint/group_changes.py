"""Describing what a resume has changed in an optimizer's groups, for the log."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor

from decent.run.checkpoint.group_tensors import describe_value
from decent.run.checkpoint.storage import list_tensors

_MAX_VALUE_LENGTH = 60  # in characters. A longer value is left out.


def list_changed_entries(
    groups: Sequence[Mapping[str, Any]], *, before: Sequence[Mapping[str, str]], saved: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Return "key = value" for each entry that loading has changed, with the saved value if that was another.

    Args:
        groups: the optimizer's, after loading.
        before: the repr of each group's entries before loading.
        saved: the saved entries that each group continues.
    """
    values: defaultdict[str, list[object]] = defaultdict(list)
    saved_values: defaultdict[str, list[object]] = defaultdict(list)
    for group, earlier, saved_group in zip(groups, before, saved, strict=False):
        for key in group.keys() & saved_group.keys():
            if describe_value(group[key]) != earlier.get(key):
                values[key].append(group[key])
                saved_values[key].append(saved_group[key])

    return [_describe_entry(key, values[key], saved_values[key]) for key in sorted(values)]


def format_values(values: Iterable[object]) -> str:
    """Return the distinct values that an entry has in the groups, or "" if they are too long for a line."""
    texts = dict.fromkeys(map(_format_value, values))
    return " / ".join(texts) if all(texts) else ""


def _describe_entry(key: str, values: list[object], saved_values: list[object]) -> str:
    text = format_values(values)
    saved_text = format_values(saved_values)
    if not text:
        return key
    return f"{key} = {text}" if text == saved_text else f"{key} = {text} (adapted from {saved_text})"


def _format_value(value: object) -> str:
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, float):
        return f"{value:g}"

    text = "" if list_tensors(value) else repr(value)
    return text if len(text) <= _MAX_VALUE_LENGTH else ""
