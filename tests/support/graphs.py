"""Mixing matrices for tests: published ones, and drawn ones."""

import numpy as np
from hypothesis import strategies as st


def shift(n, by):
    """Return the matrix with which worker i takes the parameters of worker i + by."""
    return np.roll(np.eye(n), by, axis=1)


def static_ring(n, *_):
    return [(shift(n, -1) + np.eye(n) + shift(n, 1)) / 3]


def directed_graph(n, *_):
    """Return a round in which each worker receives from two others, with unequal weights."""
    return [0.5 * np.eye(n) + 0.3 * shift(n, 1) + 0.2 * shift(n, 2)]


def matrix_of(groups):
    """Return the matrix with equal weights within each list of ranks."""
    return np.array([np.isin(range(len(groups)), list(group)) / len(group) for group in groups])


def mixed_period(n, *_):
    """Return general rounds between pairs and all-reduces. In one of them, the last worker has no neighbor."""
    pairs = [(rank, rank ^ 1) for rank in range(n)]
    without_last = np.eye(n)
    without_last[:-1, :-1] = 0.6 * shift(n - 1, 1) + 0.4 * shift(n - 1, 2)
    return [*static_ring(n), pairs, *directed_graph(n), [range(n)] * n, without_last]


def random_groups(n, size, period):
    """Return rounds in each of which the workers form other disjoint groups."""
    rng = np.random.default_rng(0)
    rounds = []
    for _ in range(period):
        groups = rng.permutation(n).reshape(-1, size).tolist()
        rounds.append([group for rank in range(n) for group in groups if rank in group])
    return rounds


def draw_matrix(n, rng):
    """Return a weighted mean of a few permutations. Every doubly stochastic matrix is a mean of permutations."""
    weights = rng.dirichlet(np.ones(rng.integers(1, 5)))
    return sum(weight * np.eye(n)[rng.permutation(n)] for weight in weights)


@st.composite
def partitions(draw, n):
    """Draw a round of disjoint groups and directed cycles. Each worker lists its group in an order of its own."""
    ranks = draw(st.permutations(range(n)))
    groups = {}
    while ranks:
        size = draw(st.integers(1, len(ranks)))
        members, ranks = ranks[:size], ranks[size:]
        is_cycle = draw(st.booleans())
        for index, rank in enumerate(members):
            groups[rank] = list({rank, members[index - 1]}) if is_cycle else members[index:] + members[:index]
    return [groups[rank] for rank in range(n)]


def any_groups(n):
    """Draw lists of ranks, which may overlap or omit their worker. Only those of equal offsets surely keep the mean."""
    ranks = st.lists(st.integers(0, n - 1), min_size=1, unique=True)
    circulant = ranks.map(lambda offsets: [[(rank + offset) % n for offset in offsets] for rank in range(n)])
    return circulant | st.lists(ranks, min_size=n, max_size=n)
