"""Whether an optimizer's state of version 0.9 or earlier, which has only positions, fits today's parameters.

The n-th parameter gets the n-th state, counted through all groups. That is right if the groups were divided in another
way, or if parameters were added or removed at the end. Anywhere else, it would give parameters each other's states.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, chain, pairwise
from typing import Any

from torch import Tensor

State = dict[str, Any]  # of one parameter


class PositionsDiffer(ValueError):
    """A state has no names, and its positions do not fit the optimizer's groups."""


def require_same_positions(groups: list[list[Tensor]], saved: list[list[State]], model_order: Sequence[Tensor]) -> None:
    """Raise PositionsDiffer if a parameter may have been at another position when the states were saved."""
    parameters = list(chain.from_iterable(groups))
    states = list(chain.from_iterable(saved))
    n_common = min(len(parameters), len(states))
    is_only_split = len(parameters) == len(states) and _list_ends(groups) >= _list_ends(saved)

    if not is_only_split and not _keeps_positions(groups, saved, model_order):
        sizes = [len(group) for group in groups]
        saved_sizes = [len(group) for group in saved]
        raise PositionsDiffer(f"its groups have {saved_sizes} parameters, and this run's have {sizes}")
    if n_common and _are_reordered(parameters[:n_common], states[:n_common]):
        raise PositionsDiffer("its parameters are in another order than this run's")


def _keeps_positions(groups: list[list[Tensor]], saved: list[list[State]], model_order: Sequence[Tensor]) -> bool:
    parameters = list(chain.from_iterable(groups))
    states = list(chain.from_iterable(saved))
    n_common = min(len(parameters), len(states))
    if any(_is_anothers(state, p, model_order) for p, state in zip(parameters, states, strict=False)):
        return False

    # A group is filled in the model's order. So if a saved one would now have another, parameters have moved.
    numbers = {p: number for number, p in enumerate(model_order)}
    order = [numbers.get(p, len(numbers)) for p in parameters[:n_common]]
    restarts = {position for position, (a, b) in enumerate(pairwise(order), start=1) if b < a}
    has_saved_ends = _list_ends(groups) >= {end for end in _list_ends(saved) if end < n_common}
    if not has_saved_ends:
        return len(parameters) == len(states) and restarts <= _list_ends(saved)

    if len(parameters) >= len(states):
        return _has_distinct_tail([[p.shape for p in group] for group in groups], n_common)

    frozen = [numbers[p] for p in model_order if not p.requires_grad]
    is_only_end_frozen = bool(frozen) and min(frozen) > max(order, default=-1)
    descriptions = [[_describe(state) for state in group] for group in saved]
    return (is_only_end_frozen and restarts <= _list_ends(saved)) or _has_distinct_tail(descriptions, n_common)


def _list_ends(groups: Sequence[Sequence[object]]) -> set[int]:
    return {0, *accumulate(map(len, groups))}


def _has_distinct_tail(groups: Sequence[Sequence[object]], n_common: int) -> bool:
    """Return whether the last common group, or else parameter, differs from all later ones, so none can replace it."""
    filled = [group for group in groups if group]
    ends = list(accumulate(map(len, filled)))
    if n_common in ends:
        last = ends.index(n_common)
        return filled[last] not in filled[last + 1 :]

    members = list(chain.from_iterable(groups))
    return members[n_common - 1] not in members[n_common:]


def _describe(state: State) -> tuple[list[Sequence[int]], str]:
    """Return a state's shapes and its age, which is lower in a group that a loop has added."""
    return _list_shapes(state), str(state.get("step"))


def _list_shapes(state: State) -> list[Sequence[int]]:
    return [value.shape for value in state.values() if isinstance(value, Tensor) and value.ndim]


def _is_anothers(state: State, p: Tensor, model_order: Sequence[Tensor]) -> bool:
    """Return whether a state lacks a parameter's shape, and has another's. A factored one has fewer dimensions."""
    shapes = _list_shapes(state)
    return p.shape not in shapes and any(other.shape in shapes for other in model_order if other.ndim >= p.ndim)


def _are_reordered(parameters: Sequence[Tensor], states: Sequence[State]) -> bool:
    """Return whether some moment has the shapes of all parameters, but in another order."""
    shapes = [p.shape for p in parameters]
    for key in states[0]:
        saved_shapes = [getattr(state.get(key), "shape", None) for state in states]
        if saved_shapes != shapes and Counter(saved_shapes) == Counter(shapes):
            return True
    return False
