"""Restoring the tensors in an optimizer's groups so that views of them stay views.

Many copies of Muon write their updates to a buffer in each group, and read them through views. A checkpoint copies
each tensor by itself, and torch's load_state_dict() replaces them all.
"""

from collections import defaultdict
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent.run.checkpoint.storage import list_tensors, map_tensors


@contextmanager
def loading_in_place(optimizer: Optimizer) -> Generator[None]:
    """Give the groups their present tensors back after the block, with the values that it has loaded."""
    original_groups = [{**group, "params": None} for group in optimizer.param_groups]
    buffers = set(list_tensors(original_groups))
    states = getattr(optimizer, "state", {})  # A wrapper around another optimizer may have only its groups.
    original_states = {p: _select_views(state, buffers) for p, state in states.items()}
    yield

    owners = list(zip(original_groups, optimizer.param_groups, strict=False))
    owners += [(views, optimizer.state[p]) for p, views in original_states.items() if views]
    entries = [
        (loaded, key, value)
        for original, loaded in owners
        for key, value in original.items()
        if list_tensors(value) and can_hold(value, loaded.get(key))
    ]

    loaded_values: defaultdict[Tensor, list[Tensor]] = defaultdict(list)
    for loaded, key, value in entries:
        for tensor, loaded_value in zip(list_tensors(value), list_tensors(loaded[key]), strict=True):
            loaded_values[tensor].append(loaded_value.to(tensor))
    restored = _copy_back_(loaded_values)

    for loaded, key, value in entries:
        if restored.issuperset(list_tensors(value)):
            loaded[key] = _with_tensors(loaded[key], list_tensors(value))


def describe_value(entry: object) -> str:
    """Return the repr of a group's entry, which is the same on any device."""
    return repr(map_tensors(Tensor.cpu, entry))


def can_hold(entry: object, saved: object) -> bool:
    """Return whether an entry has a tensor for each of a saved one. A mean of several states is in float32."""
    tensors = list_tensors(entry)
    values = list_tensors(saved)
    if [x.shape for x in tensors] != [x.shape for x in values]:
        return False

    return all(
        value.dtype == tensor.dtype or (value.dtype == torch.float32 and tensor.is_floating_point())
        for tensor, value in zip(tensors, values, strict=True)
    )


def find_separate_lists(group: Mapping[str, Any]) -> list[str]:
    """Return the lists that rebuild_views() could mistake for the pieces of a buffer, but that own their memory."""
    buffers = [value for value in group.values() if isinstance(value, Tensor) and value.numel() > 1]

    keys = []
    for key, value in group.items():
        pieces = _list_pieces(value)
        size = sum(piece.numel() for piece in pieces)
        addresses = {_find_address(buffer) for buffer in buffers if buffer.numel() == size}
        if addresses and addresses.isdisjoint(map(_find_address, pieces)):
            keys.append(key)
    return keys


def rebuild_views(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return saved entries, with views in each list whose tensors are the consecutive pieces of another entry.

    This is for buffers that an optimizer allocates in its first step, so that there are none to load into.
    """
    buffers = [value for value in entries.values() if isinstance(value, Tensor) and value.numel() > 1 and value.any()]

    rebuilt = dict(entries)
    for key, value in entries.items():
        pieces = _list_pieces(value)
        for buffer in buffers:
            if views := _find_views(buffer, pieces):
                rebuilt[key] = _with_tensors(value, views)
    return rebuilt


def _list_pieces(entry: object) -> list[Tensor]:
    return list_tensors(entry) if isinstance(entry, list | tuple) else []


def _find_address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def _find_views(buffer: Tensor, pieces: list[Tensor]) -> list[Tensor] | None:
    sizes = [piece.numel() for piece in pieces]
    if sum(sizes) != buffer.numel():
        return None

    views = [view.view_as(piece) for view, piece in zip(buffer.flatten().split(sizes), pieces, strict=True)]
    return views if all(map(_are_equal, views, pieces, strict=True)) else None


def _select_views(state: object, buffers: set[Tensor]) -> dict[str, Tensor]:
    entries = state.items() if isinstance(state, dict) else ()
    return {key: value for key, value in entries if isinstance(value, Tensor) and value._base in buffers}


def _copy_back_(loaded_values: Mapping[Tensor, list[Tensor]]) -> set[Tensor]:
    """Copy into each tensor what was loaded in its places, and return those tensors that now hold it."""
    # Only changed ones are written, because the others may overlap with them.
    unchanged = {x for x, values in loaded_values.items() if all(_are_equal(x, value) for value in values)}

    written = set()
    for tensor, (value, *others) in loaded_values.items():
        # All groups begin with the same tensor for a default, such as a step count, and may each replace it later.
        is_shared_scalar = bool(others) and tensor.numel() == 1
        has_one_value = all(_are_equal(value, other) for other in others)
        if tensor not in unchanged and has_one_value and not is_shared_scalar:
            tensor.detach().copy_(value)
            written.add(tensor)
    return unchanged | written


def _are_equal(a: Tensor, b: Tensor) -> bool:
    return a.dtype == b.dtype and torch.allclose(a, b, rtol=0, atol=0, equal_nan=True)  # torch.empty() may give NaN.


def _with_tensors(tree: object, tensors: list[Tensor]) -> object:
    remaining = iter(tensors)
    return map_tensors(lambda _: next(remaining), tree)
