"""Reading the rounds of a topology, which a user may write as groups of ranks or as mixing matrices.

Integers are ranks, and floats are weights. Both of these are the static ring of four workers:

    groups    [[3, 0, 1],        matrix    [[1/3, 1/3,   0, 1/3],
               [0, 1, 2],                   [1/3, 1/3, 1/3,   0],
               [1, 2, 3],                   [  0, 1/3, 1/3, 1/3],
               [2, 3, 0]]                   [1/3,   0, 1/3, 1/3]]

Rounds with the same matrix get the same plan, however they were written. Disjoint groups and directed cycles with equal
weights have plans of their own. Every other round, such as this ring, is *general*.
"""

import operator
from collections.abc import Callable, Collection, Iterable, Mapping, Sized
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Round = tuple[tuple[int, ...], ...]  # Entry i holds the sorted ranks that worker i averages, including i itself.
Weights = tuple[tuple[float, ...], ...]  # Entry i holds the weights of those ranks. An empty tuple means equal weights.
Matrix = NDArray[np.float64]

MAX_PERIOD = 2**15  # int8's state holds the numbers of rounds in 16 bits.
TOLERANCE = 1e-6  # for weights and their sums, which may have been computed in float32
_ROW_TOLERANCE = 0.02  # for typed decimals, such as three times 0.33
_ZERO = 1e-12  # A smaller weight is a rounding error, and no edge.


class ParsedRound(NamedTuple):
    groups: Round
    weights: Weights = ()


def is_matrices(given: object) -> bool:
    """Return whether something looks like a matrix or a sequence of them, unlike a name or a list of devices."""
    return _count_dimensions(given) in (2, 3)


def list_rounds(name: str, make_rounds: Callable[[], Any]) -> list[Any]:
    """Return the rounds that a topology's function makes, which may be a sequence of them or just one.

    Raises a ValueError if there are more than MAX_PERIOD.
    """
    given = make_rounds()
    if given is None:
        return []
    if _count_dimensions(given) == 2 or isinstance(given, Mapping):
        return [given]

    if isinstance(given, Collection):
        period = len(given)
    else:  # A generator may be endless, so its rounds are counted before any is kept.
        period = sum(1 for _ in islice(given, MAX_PERIOD + 1))
        given = make_rounds()
    if period > MAX_PERIOD:
        raise ValueError(f'topology "{name}" has more than {MAX_PERIOD:,} rounds: give fewer, which then repeat')

    items = list(given)
    is_one_round = _count_dimensions(items) == 2
    return [items] if is_one_round else items


def _count_dimensions(given: Any) -> int:
    """Return how deeply an array, a tensor or a list is nested, judging by its first entry."""
    if hasattr(given, "ndim"):
        return given.ndim
    if isinstance(given, str | bytes) or not isinstance(given, Collection):
        return 0

    entries = given.values() if isinstance(given, dict) else given
    return 1 + _count_dimensions(next(iter(entries), None))


def parse_round(given: Any, n: int) -> ParsedRound:
    """Return a round for n workers. Raises a ValueError if it is malformed, or a matrix that is not doubly stochastic.

    Groups need not be doubly stochastic here, because simulate() can compute them all.
    """
    is_sparse = hasattr(given, "toarray")  # as SciPy's matrices are
    if is_sparse or "float" in str(getattr(given, "dtype", "")):
        _require_shape(tuple(given.shape), n)  # The copy below may be far larger than what was given.
        return _parse_matrix(np.array(given.toarray() if is_sparse else given.tolist(), dtype=float))

    rows = _list_rows(given, n)
    try:
        ranks_by_id = {id(row): set(map(operator.index, row)) for row in distinct_groups(rows)}
    except TypeError:  # Some entry is not an integer.
        return _parse_matrix(_read_weights(rows))
    return _parse_groups([ranks_by_id[id(row)] for row in rows])


def _list_rows(given: Any, n: int) -> list[Any]:
    """Return the n groups of a round, or the n rows of its matrix."""
    try:
        if len(given) != n:
            raise ValueError(
                f"it has {len(given)} groups or rows, but needs one for each of the {n} workers or islands"
            )
        given = given.tolist() if hasattr(given, "tolist") else given
        rows = [given[rank] for rank in range(n)]
    except TypeError, LookupError:
        raise _malformed(n) from None

    if any(isinstance(row, Mapping) for row in rows):  # Its keys would pass for a group with equal weights.
        raise ValueError(f"its rows are dictionaries, but must be lists of ranks, or of {n} weights")
    return rows


def _read_weights(rows: list[Any]) -> Matrix:
    n = len(rows)
    if not all(isinstance(row, Sized) and len(row) == n for row in rows):
        raise _malformed(n)
    try:
        return np.array([[float(weight) for weight in row] for row in rows])
    except TypeError, ValueError:
        raise _malformed(n) from None


def _malformed(n: int) -> ValueError:
    return ValueError(f"it must be {n} groups of ranks, or a matrix of {n} x {n} numbers")


def _require_shape(shape: tuple[int, ...], n: int) -> None:
    if shape != (n, n):
        raise ValueError(f"its matrix has the shape {shape}, but needs ({n}, {n}): one row per worker or island")


def _parse_groups(rank_sets: list[set[int]]) -> ParsedRound:
    n = len(rank_sets)
    group_by_id = {id(ranks): _sort_ranks(ranks, n) for ranks in distinct_groups(rank_sets)}
    shared = dict(zip(group_by_id, _share_equal(group_by_id.values()), strict=True))
    groups = tuple(shared[id(ranks)] for ranks in rank_sets)

    if all(rank in ranks for rank, ranks in enumerate(rank_sets)):
        return ParsedRound(groups)
    return _from_matrix(_matrix_of(groups))  # A worker that is not in its own group has a zero on the diagonal.


def _sort_ranks(ranks: set[int], n: int) -> tuple[int, ...]:
    """Return a group in ascending order. Negative ranks count from the end, as indices do."""
    group = tuple(sorted(ranks))
    if not group or group[0] < -n or group[-1] >= n:
        raise ValueError(
            f"the group {list(group)} must consist of ranks from 0 to {n - 1}, since there are {n} workers or islands; "
            "if these are weights, write floats"
        )
    return group if group[0] >= 0 else tuple(sorted({rank % n for rank in group}))


def _parse_matrix(w: Matrix) -> ParsedRound:
    for i, row_sum in enumerate(w.sum(axis=1)):
        if not abs(row_sum - 1) <= _ROW_TOLERANCE + TOLERANCE:  # This also refuses NaN.
            raise ValueError(f"row {i} of its matrix sums to {row_sum:.7g}, but must sum to 1")

    # Each worker keeps the weight that its neighbors leave.
    is_rounding_error = (w >= -TOLERANCE) & (w < _ZERO)
    w[is_rounding_error] = 0
    np.fill_diagonal(w, 0)
    np.fill_diagonal(w, 1 - w.sum(axis=1))

    require_doubly_stochastic(w, advice="use a doubly stochastic matrix, such as one of Metropolis weights")
    return _from_matrix(w)


def require_doubly_stochastic(w: Matrix, advice: str) -> None:
    """Raise a ValueError unless a matrix whose rows sum to 1 has no negative weight, and columns that sum to 1."""
    i, j = np.unravel_index(w.argmin(), w.shape)
    if w[i, j] < -TOLERANCE:
        remark = ", which takes the remainder of its row," if i == j else ""
        raise ValueError(f"W[{i}, {j}]{remark} is {w[i, j]:.7g}, but no weight may be negative")

    for j, column_sum in enumerate(w.sum(axis=0)):
        if abs(column_sum - 1) > TOLERANCE:
            raise ValueError(
                f"column {j} of its matrix sums to {column_sum:.7g}, but must sum to 1, or the mean over the workers "
                f"would drift: {advice}"
            )


def _from_matrix(w: Matrix) -> ParsedRound:
    """Return the round of a matrix. It keeps its weights only if it is general."""
    is_member = (w != 0) | np.eye(len(w), dtype=bool)

    # Each distinct row is listed once. Those of a dense matrix are all the same.
    rows = {row.tobytes(): row for row in is_member}
    group_by_row = {key: tuple(np.flatnonzero(row).tolist()) for key, row in rows.items()}
    groups = tuple(group_by_row[row.tobytes()] for row in is_member)

    has_equal_weights = np.abs(w - is_member / is_member.sum(axis=1, keepdims=True)).max() <= TOLERANCE
    if has_equal_weights and not is_general(groups):
        return ParsedRound(groups)
    return ParsedRound(groups, tuple(tuple(w[i, row].tolist()) for i, row in enumerate(is_member)))


def _matrix_of(groups: Round) -> Matrix:
    """Return the matrix with equal weights within each group."""
    w = np.zeros((len(groups), len(groups)))
    for rank, group in enumerate(groups):
        w[rank, list(group)] = 1 / len(group)
    return w


def _share_equal(groups: Iterable[tuple[int, ...]]) -> Round:
    """Return the groups, with one tuple for all that are equal."""
    first_of: dict[tuple[int, ...], tuple[int, ...]] = {}
    return tuple(first_of.setdefault(group, group) for group in groups)


def distinct_groups[G](round_: Iterable[G]) -> list[G]:
    """Return each group once, if its members share one object. Comparing contents would take quadratic time."""
    return list({id(group): group for group in round_}.values())


def is_general(groups: Round) -> bool:
    """Return whether a round has anything but disjoint groups and directed cycles."""
    in_disjoint_groups: set[int] = set()
    for group in distinct_groups(groups):
        if all(groups[member] is group or groups[member] == group for member in group):
            in_disjoint_groups.update(group)

    # The other workers form cycles if each receives from one of them, and each is the source of one.
    others = [rank for rank in range(len(groups)) if rank not in in_disjoint_groups]
    if any(len(groups[rank]) != 2 for rank in others):
        return True
    sources = [member for rank in others for member in groups[rank] if member != rank]
    return sorted(sources) != others
