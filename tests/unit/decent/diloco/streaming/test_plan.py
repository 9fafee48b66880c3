"""The fragments of streaming DiLoCo, and the defaults of its outer optimizer."""

from itertools import product

import pytest

from decent.diloco.rates import default_outer_rates
from decent.diloco.streaming.plan import split_fragment


@pytest.mark.parametrize("n_fragments", [1, 3, 1000])
def test_fragments_cover_every_group_once(n_fragments):
    sizes = [3, 256 * 50_000 + 1]
    chunks = [chunk for f in range(n_fragments) for chunk in split_fragment(sizes, f, n_fragments, max_chunks=4)]

    for buffer_index, n_groups in enumerate([1, 50_001]):
        groups = [group for chunk in chunks if chunk.buffer_index == buffer_index for group in chunk.groups]
        assert groups == list(range(n_groups))
    assert len(chunks) <= 1 + 4 * n_fragments


def test_single_worker_takes_plain_steps():
    assert default_outer_rates(1, 40) == (1, 0)


def test_default_outer_step_is_stable_where_the_local_steps_converge():
    """If every worker reaches the same minimum, d is the distance from it. Nesterov's method then has this bound."""
    for n_workers, n_fragments in product((2, 5, 16, 1000), (1, 3, 10, 50, 1024)):
        lr, momentum = default_outer_rates(n_workers, n_fragments)
        assert 0 < lr < 0.9 * 2 * (1 + momentum) / (1 + 2 * momentum)


def test_default_momentum_begins_after_the_first_steps():
    early, late = (default_outer_rates(4, 30, step) for step in (99, 100))
    assert early == (late.lr, 0)
    assert late.momentum > 0.5
