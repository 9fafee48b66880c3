"""Invariants of every topology in TOPOLOGIES, for every number of workers and nodes that it supports."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.codecs.int8 import factor_mixing_matrix, plan_modulo
from decent.topology import (
    BLOCK,
    TOPOLOGIES,
    RoundOrder,
    build_topology,
    choose_part,
    make_symmetric,
    preferred_topology,
)


@st.composite
def topologies(draw):
    name = draw(st.sampled_from([*TOPOLOGIES]))
    local = draw(st.integers(1, 5))
    if name == "alternating-exp-ring":
        nodes = draw(st.integers(2, 20).filter(lambda nodes: nodes % 2 == 0 or local > 1))
    else:
        nodes = draw(st.integers(1, 8))
    return build_topology(name, nodes * local, local)


@given(topologies(), st.integers(0, 100), st.data())
def test_every_mixing_matrix_keeps_the_mean(topology, step, data):
    """With unequal batch sizes, this is the weighted mean. With equal ones, the matrix is doubly stochastic."""
    n = topology.world_size
    shares = data.draw(st.just(()) | st.lists(st.integers(1, 99), min_size=n, max_size=n).map(tuple))
    if topology.general_rounds:  # They take only equal batch sizes.
        shares = ()
    topology = replace(topology, shares=shares)
    w, counts = topology.matrix(step), np.array(shares or [1] * n)
    assert w.shape == (n, n)
    assert (w >= 0).all()
    np.testing.assert_allclose(w.sum(axis=1), 1, atol=1e-12)
    np.testing.assert_allclose(counts @ w, counts, rtol=1e-12)
    inside, between = factor_mixing_matrix(topology, step)
    np.testing.assert_allclose(between @ inside, w, atol=1e-12)
    assert np.count_nonzero(between, axis=1).max() <= 2  # pairs, of groups or of single workers


def test_topology_may_draw_its_groups_from_the_seed(monkeypatch):
    def draw_pairs(n, _, seed):
        ranks = np.random.default_rng(seed).permutation(n).reshape(-1, 2)
        return [tuple(tuple(sorted(map(int, pair))) for rank in range(n) for pair in ranks if rank in pair)]

    monkeypatch.setitem(TOPOLOGIES, "drawn", draw_pairs)
    first, again, other = (build_topology("drawn", 8, 4, seed=seed).rounds for seed in (1, 1, 2))
    assert first == again != other


def test_disconnected_topology_is_refused(monkeypatch):
    monkeypatch.setitem(TOPOLOGIES, "halves", lambda *_: [((0, 1), (0, 1), (2, 3), (2, 3))])
    with pytest.raises(ValueError, match=r"disconnected.* rank 2 "):
        build_topology("halves", 4, 4).require_connected()
    build_topology("ring", 10, 2, island_size=2).require_connected()


def is_directed(topology):
    return topology.name == "exp" and topology.world_size & (topology.world_size - 1) != 0


@given(topologies(), st.integers(0, 100))
def test_rounds_are_disjoint_groups_unless_directed_or_general(topology, step):
    ranks = range(topology.world_size)
    groups = [topology.group(step, rank) for rank in ranks]
    assert all(rank in group and list(group) == sorted(set(group)) for rank, group in enumerate(groups))
    if not is_directed(topology) and not topology.is_general(step):
        assert sorted(rank for group in set(groups) for rank in group) == list(ranks)


@given(topologies(), st.integers(1, 4), st.integers(0, 20))
def test_workers_of_an_island_average_like_the_island(islands, island_size, step):
    n, local = islands.world_size * island_size, islands.local_world_size * island_size
    workers = build_topology(islands.name, n, local, island_size)
    np.testing.assert_array_equal(workers.matrix(step), np.kron(islands.matrix(step), np.eye(island_size)))


@given(topologies(), st.integers(0, 50))
def test_schedule_repeats_after_its_period(topology, step):
    np.testing.assert_array_equal(topology.matrix(step), topology.matrix(step + topology.period))


def product_of_period(topology, first=0):
    w = np.eye(topology.world_size)
    for step in range(first, first + topology.period):
        w = topology.matrix(step) @ w
    return w


@given(topologies(), st.integers(0, 20))
def test_exact_mean_after_the_period(topology, first):
    n_nodes = topology.world_size // topology.local_world_size
    exact = {
        "complete": True,
        "exp": not is_directed(topology),
        "ring": topology.world_size <= 2,
        "alternating-exp-ring": first % topology.period == 0 and n_nodes & (n_nodes - 1) == 0,
    }
    if exact.get(topology.name):
        np.testing.assert_allclose(product_of_period(topology, first), 1 / topology.world_size, atol=1e-12)


@given(topologies())
def test_workers_reach_consensus_in_the_long_run(topology):
    w = product_of_period(topology)
    n_periods = 2000 if topology.general_rounds else 400  # The static ring of 40 workers takes about 500.
    deviation = np.linalg.matrix_power(w, n_periods) - 1 / topology.world_size
    assert np.abs(deviation).max() < 1e-3


@pytest.mark.parametrize(
    ("name", "n_nodes", "period"),
    [
        *(("exp", n, rounds) for n, rounds in [(1, 1), (2, 1), (8, 3), (16, 4), (3, 2), (6, 3), (1024, 10)]),
        *(("alternating-exp-ring", n, 2 * rounds) for n, rounds in [(2, 1), (4, 2), (16, 4), (6, 2), (10, 3), (48, 5)]),
    ],
)
def test_exp_has_log2_n_rounds_and_alternating_twice_as_many(name, n_nodes, period):
    assert build_topology(name, n_nodes, 1).period == period


def test_exp_on_six_workers_hops_one_two_four():
    topology = build_topology("exp", 6, 2)
    assert [topology.group(step, 0) for step in range(3)] == [(0, 5), (0, 4), (0, 2)]
    assert topology.matrix(0)[0, 5] == topology.matrix(0)[1, 0] == 0.5
    assert topology.matrix(0)[5, 0] == 0


@given(st.integers(3, 40))
def test_ring_uses_every_edge_in_a_period(n):
    """Two rounds if n is even; else three, in each of which one worker rests."""
    topology = build_topology("ring", n, 1)
    assert topology.period == 2 + n % 2
    assert all(sum(len(group) == 1 for group in round_) == n % 2 for round_ in topology.rounds)
    edges = {group for round_ in topology.rounds for group in round_ if len(group) == 2}
    assert edges == {tuple(sorted((i, (i + 1) % n))) for i in range(n)}


def test_alternating_exp_ring_on_four_nodes_is_the_published_schedule():
    topology = build_topology("alternating-exp-ring", 16, 4)

    def ranks(*nodes):
        return tuple(rank for node in nodes for rank in range(4 * node, 4 * node + 4))

    assert [set(round_) for round_ in topology.rounds] == [
        {ranks(0), ranks(1), ranks(2, 3)},
        {ranks(0, 1), ranks(2), ranks(3)},
        {ranks(0), ranks(2), ranks(1, 3)},
        {ranks(0, 2), ranks(1), ranks(3)},
    ]


@given(st.integers(1, 20).map(lambda half: 2 * half), st.integers(1, 4))
def test_half_the_nodes_send_in_each_step_of_alternating_exp_ring(n_nodes, local):
    topology = build_topology("alternating-exp-ring", n_nodes * local, local)
    for step in range(0, topology.period, 2):
        first, second = (
            [len(topology.group(s, node * local)) == 2 * local for node in range(n_nodes)] for s in (step, step + 1)
        )
        assert all(a != b for a, b in zip(first, second, strict=True))
        assert abs(sum(first) - n_nodes / 2) <= 1  # they send in pairs


@given(st.integers(1, 24).map(lambda half: 2 * half))
def test_alternating_exp_ring_contracts_on_any_even_number_of_nodes(n_nodes):
    topology = build_topology("alternating-exp-ring", n_nodes, 1)
    eigenvalues = np.linalg.eigvals(product_of_period(topology) - 1 / n_nodes)
    assert np.abs(eigenvalues).max() < 0.75 ** (topology.period / 2)


ODD_NODE_COUNTS = range(3, 40, 2)


@pytest.mark.parametrize("n_nodes", ODD_NODE_COUNTS)
def test_one_of_an_odd_number_of_nodes_sits_out_each_pairing_and_the_others_send_once(n_nodes):
    topology = build_topology("alternating-exp-ring", 2 * n_nodes, 2)
    group_sizes = np.array([[len(group) for group in round_[::2]] for round_ in topology.rounds])  # (rounds, nodes)
    assert set(group_sizes.flat) == {2, 4}

    sends_by_pairing = (group_sizes == 4).reshape(-1, 2, n_nodes).sum(axis=1)
    for sends in sends_by_pairing:
        assert sorted(sends) == [0] + [1] * (n_nodes - 1)


@pytest.mark.parametrize("n_nodes", ODD_NODE_COUNTS)
def test_an_odd_number_of_nodes_mixes_within_33_steps_from_any_round(n_nodes):
    topology = build_topology("alternating-exp-ring", 2 * n_nodes, 2)
    matrices = [topology.matrix(round_) for round_ in range(topology.period)]

    for first in range(topology.period):
        disagreement = np.eye(2 * n_nodes) - 1 / (2 * n_nodes)
        for step in range(first, first + 33):
            disagreement = matrices[step % topology.period] @ disagreement
        assert np.linalg.norm(disagreement, 2) < 0.01


@pytest.mark.parametrize(
    ("n_nodes", "island_size", "name"),
    [
        (1, 1, "exp"),
        (4, 4, "alternating-exp-ring"),
        (5, 1, "alternating-exp-ring"),
        (5, 2, "alternating-exp-ring"),
        (5, 4, "exp"),
        (6, 8, "exp"),
    ],
)
def test_alternating_exp_ring_is_preferred_wherever_it_fits(n_nodes, island_size, name):
    assert preferred_topology(4 * n_nodes, 4, island_size) == name


@pytest.mark.parametrize(("n_nodes", "name"), [(1, "exp"), (2, "alternating-exp-ring"), (3, "exp")])
def test_default_topology_fits_the_number_of_nodes(n_nodes, name):
    for local in (1, 4):
        assert build_topology(None, n_nodes * local, local).name == name
        unequal = build_topology(None, n_nodes * local, local, shares=(1,) * n_nodes * local)
        assert unequal.name == ("ring" if n_nodes == 3 else name)


@pytest.mark.parametrize(
    ("name", "n", "local", "island_size", "message"),
    [
        ("star", 4, 1, 1, '"star".* exp'),
        ("alternating-exp-ring", 4, 4, 1, '1 node x 4 .*"exp"'),
        ("alternating-exp-ring", 3, 1, 1, "several workers each.* 3 nodes x 1 "),
        ("alternating-exp-ring", 12, 4, 4, "several islands each.* 3 nodes x 4 "),
        ("alternating-exp-ring", 12, 1, 4, "even .* 3 islands x 4 "),
        ("exp", 6, 4, 1, "6 workers .* 4"),
        ("exp", 0, 1, 1, "0 workers"),
        ("exp", 12, 4, 6, "island_size = 6 .* 1, 2, 4, 12"),
        ("exp", 4, 4, 0, "island_size = 0"),
    ],
)
def test_topology_that_does_not_fit_is_refused(name, n, local, island_size, message):
    with pytest.raises(ValueError, match=message):
        build_topology(name, n, local, island_size)


@pytest.mark.parametrize("name", TOPOLOGIES)
@pytest.mark.timeout(10)
def test_a_thousand_workers_are_planned_in_seconds(name):
    assert len(build_topology(name, 1024, 4).group(5, 1000)) >= 2


@given(st.integers(1, 40), st.integers(1, 3))
def test_symmetric_exp_pairs_any_number_of_islands_and_mixes_within_two_periods(n_islands, island_size):
    directed = build_topology("exp", n_islands * island_size, island_size, island_size)
    topology = make_symmetric(directed)
    assert topology.is_symmetric
    assert topology.period <= directed.period
    topology.require_connected()

    leaders = slice(None, None, island_size)
    distance = np.eye(n_islands) - 1 / n_islands
    for round_ in range(2 * directed.period):
        w = topology.matrix(round_)[leaders, leaders]
        assert np.array_equal(w, w.T)
        distance = w @ distance
    assert np.linalg.norm(distance, 2) < (0.35 if n_islands == 5 else 0.14)  # The directed rounds reach 0.06.


def test_other_directed_topologies_cannot_be_made_symmetric():
    with pytest.raises(ValueError, match=r'"mine".*"int1"'):
        make_symmetric(replace(build_topology("exp", 3, 1), name="mine"))


@given(st.integers(1, 12), st.integers(0, 1000))
def test_consecutive_fragments_are_in_consecutive_rounds(n_fragments, cycle):
    """Otherwise the same nodes would use the network in consecutive steps."""
    steps = range(cycle * n_fragments, (cycle + 1) * n_fragments)
    assert [choose_part(step, n_fragments) for step in steps] == [(i, cycle + i) for i in range(n_fragments)]


@given(st.sampled_from([2, 4, 8, 16]), st.lists(st.tuples(st.integers(1, 12), st.integers(1, 20)), min_size=1))
def test_blocks_see_their_rounds_in_order_however_the_fragments_change(n, phases):
    """Once the number of fragments stays, no block waits for longer than one period."""
    topology = build_topology("exp", n, 1)
    size = 16 * BLOCK
    order = RoundOrder(topology, size)
    last_k, _ = phases[-1]
    schedule = [k for k, n_steps in phases for _ in range(n_steps)] + [last_k] * last_k * topology.period

    rounds_by_block = [[] for _ in range(size // BLOCK)]
    for step, k in enumerate([*schedule, *[last_k] * last_k], start=1):
        fragment, round_ = choose_part(step, k)
        span = topology.slice_of(fragment, k, size)
        due = order.due(span, round_)
        if step > len(schedule):
            assert due == [span]

        for piece in due:
            order.advance(piece, round_)
            for block in range(piece.start // BLOCK, piece.stop // BLOCK):
                rounds_by_block[block].append(round_)

    for rounds in rounds_by_block:
        assert np.all((np.diff(rounds) - 1) % topology.period == 0)


@pytest.mark.extended
@pytest.mark.parametrize("island_size", [1, 2])
@pytest.mark.parametrize("n_islands", range(3, 14))
def test_one_slow_machine_in_any_position_does_not_stop_the_mixing(n_islands, island_size):
    for slow in range(n_islands):
        shares = tuple(2 if rank // island_size == slow else 239 for rank in range(n_islands * island_size))
        topology = build_topology("exp", n_islands * island_size, island_size, island_size, shares)
        plan_modulo(topology)  # This raises if int8 cannot be sent.

        between_islands = product_of_period(topology)[::island_size, ::island_size]
        second_eigenvalue = np.sort(np.abs(np.linalg.eigvals(between_islands)))[-2]
        assert second_eigenvalue ** (5 / topology.period) < 0.5, "five steps must halve the disagreement"


def test_only_unequal_shares_replace_a_directed_topology():
    directed = build_topology("exp", 5, 1)
    assert build_topology("exp", 5, 1, shares=(3,) * 5).rounds == directed.rounds
    assert build_topology("exp", 4, 1, shares=(1, 2, 3, 4)).name == "exp"

    # A checkpoint's codec state is valid only for the same rounds, which it recognizes by the name.
    assert directed.with_shares((1, 2, 3, 4, 5)).name != directed.name
