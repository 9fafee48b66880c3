"""How a user may write a round. test_plans_of_matrices.py holds the plans to its matrix."""

import itertools
import tracemalloc
from enum import Enum
from fractions import Fraction

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from decent import build_topology
from decent.codecs.factory import choose_codec, require_sendable
from decent.codecs.facts import MAX_INT1_ROUNDS, int1_fits
from decent.gossip.rounds import MAX_PERIOD, is_matrices
from decent.simulate import mixing
from decent.topology import TOPOLOGIES, Topology, make_symmetric, plan_group
from tests.support.graphs import matrix_of, mixed_period, random_groups, shift, static_ring

[RING] = static_ring(4)
RING_GROUPS = [[3, 0, 1], [0, 1, 2], [1, 2, 3], [2, 3, 0]]
STAR = [[0, 1, 2, 3], [0, 1], [0, 2], [0, 3]]


@pytest.mark.parametrize(
    "spelling",
    [
        RING,
        [RING],
        RING[None],
        RING.tolist(),
        list(RING),
        torch.tensor(RING, dtype=torch.float32, requires_grad=True),
        [torch.tensor(RING)],
        [[Fraction(1, 3) if weight else 0 for weight in row] for row in RING],
        np.where(RING, RING, -1e-9),
        RING + 1e-17,
        RING_GROUPS,
        np.array([RING_GROUPS]),
        torch.tensor(RING_GROUPS),
        [[np.int32(rank - 1), np.int64(rank), (rank + 1) % 4] for rank in range(4)],
        [set(group) for group in RING_GROUPS],
    ],
)
def test_all_spellings_of_a_round_are_the_same_as_an_argument_and_from_a_function(monkeypatch, spelling):
    monkeypatch.setitem(TOPOLOGIES, "mine", lambda *_: spelling)
    for name, topology in (("matrix", build_topology(spelling, 4, 2)), ("mine", build_topology("mine", 4, 2))):
        assert topology.name == name
        assert topology.rounds == (((0, 1, 3), (0, 1, 2), (1, 2, 3), (0, 2, 3)),)
        assert {type(rank) for group in topology.rounds[0] for rank in group} == {int}
        np.testing.assert_allclose(topology.matrix(0), RING, rtol=0, atol=1e-7)
    assert "matrix" not in TOPOLOGIES


@pytest.mark.parametrize("device_ids", [0, [0], [0, 1], [], ["cuda:0"], [torch.device("cpu")], torch.device("cpu")])
def test_device_ids_are_no_matrix(device_ids):
    assert not is_matrices(device_ids)


@pytest.mark.parametrize("weight", [0.33, 0.34, 0.98 / 3])
def test_diagonal_takes_the_remainder_of_typed_decimals(weight):
    w = build_topology(np.where(RING, weight, 0), 4, 4).matrix(0)
    np.testing.assert_allclose(w, weight * (shift(4, 1) + shift(4, -1)) + (1 - 2 * weight) * np.eye(4), atol=1e-15)


def test_name_may_be_the_member_of_an_enum():
    names = Enum("Names", {"RING": "ring"}, type=str)
    assert build_topology(names.RING, 4, 4) == build_topology("ring", 4, 4)


def test_pair_takes_the_weights_of_an_edited_topology(monkeypatch):
    monkeypatch.setattr(Topology, "weights", lambda *_: np.array([0.75, 0.25]))
    assert plan_group(build_topology("ring", 2, 2), 0, 0).theirs == 0.25


def test_worker_without_a_weight_of_its_own_is_still_in_its_group():
    for spelling in (shift(3, 1), [[1], [2], [0]]):
        topology = build_topology(spelling, 3, 3)
        assert (topology.group(0, 2), topology.weights(0, 2).tolist()) == ((0, 2), [1, 0])


def test_only_the_rounds_that_need_it_take_the_general_plan():
    topology = build_topology(mixed_period(4), 4, 2)
    kinds = [plan_group(topology, round_, 3).kind for round_ in range(topology.period)]
    assert kinds == ["neighbors", "pair", "neighbors", "two_nodes", "stay"]


@pytest.mark.parametrize(
    ("round_", "message"),
    [
        (0.97 * RING, "row 0 .* 0.97,"),
        (np.where(RING, np.nan, 0), "row 0 .* nan,"),
        (matrix_of(STAR), "column 0 .* 1.75,"),
        (RING + np.outer([1, 0, 0, 0], [0, 2e-6, 0, 0]), "column 0 .* 0.999998,"),
        (1.1 * np.eye(4) - 0.1 * shift(4, 1), r"W\[0, 1\] is -0.1,"),
        (0.505 * (shift(4, 1) + shift(4, -1)), r"W\[0, 0\], .*remainder.* -0.01,"),
        (np.eye(3), r"\(3, 3\).*\(4, 4\)"),
        ([[0.5, 0.5], [1.0]] * 2, "4 x 4 numbers"),
        ([["a"] * 4] * 4, "4 x 4 numbers"),
        ([[0, 1], [0, 1]], "2 groups.* 4 workers"),
        ([[0, 1], [0, 1], [2, 3], [2, 3], [4]], "5 groups.* 4 workers"),
        ([{rank: 0.8, (rank + 1) % 4: 0.2} for rank in range(4)], "dictionaries"),
        ({rank: {rank: 0.8, (rank + 1) % 4: 0.2} for rank in range(4)}, "dictionaries"),
        ({(rank, rank): 1.0 for rank in range(4)}, "4 x 4 numbers"),
        ([[0, 4]] * 4, r"\[0, 4\] .* 0 to 3"),
        ([[0], [], [2], [3]], r"\[\] .* 0 to 3"),
    ],
)
def test_refusal_names_the_round_and_the_entry_or_the_sum(round_, message):
    with pytest.raises(ValueError, match=f'^topology "matrix", round 1: .*{message}'):
        build_topology([RING, round_], 4, 4)


@pytest.mark.parametrize("kind", ["csr_array", "dok_array", "coo_matrix"])
def test_sparse_matrix_holds_weights_even_if_they_are_integers(kind):
    make_sparse = getattr(pytest.importorskip("scipy.sparse"), kind)
    permutation = shift(4, 1)

    assert is_matrices(make_sparse(RING))
    assert build_topology(make_sparse(RING), 4, 4) == build_topology(RING, 4, 4)
    rounds = [make_sparse(RING), make_sparse(permutation, dtype=int)]
    assert build_topology(rounds, 4, 4) == build_topology([RING, permutation], 4, 4)

    with pytest.raises(ValueError, match=r"shape \(1000000, 1000000\)"):
        build_topology(make_sparse((10**6, 10**6)), 4, 4)


def test_generator_gives_the_rounds_of_its_list(monkeypatch):
    monkeypatch.setitem(TOPOLOGIES, "mine", lambda n, *_: iter(mixed_period(n)))
    assert build_topology("mine", 4, 4).rounds == build_topology(mixed_period(4), 4, 4).rounds


@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    ("make_rounds", "message"),
    [
        (lambda: (np.eye(64) for _ in itertools.count()), f"more than {MAX_PERIOD:,} rounds"),
        (lambda: np.broadcast_to(RING, (10**9, 4, 4)), f"more than {MAX_PERIOD:,} rounds"),
        (lambda: np.broadcast_to(1e-4, (10**4, 10**4)), r"shape \(10000, 10000\)"),
        (lambda: np.broadcast_to(1e-7, (2, 4, 10**7)), r"shape \(4, 10000000\)"),
        (lambda: np.broadcast_to(0, (10**4, 10**4)), "10000 groups or rows"),
        (lambda: [[1e-4] * 10**4] * 10**4, "10000 groups or rows"),
    ],
)
def test_huge_topology_is_refused_without_a_large_allocation(monkeypatch, make_rounds, message):
    monkeypatch.setitem(TOPOLOGIES, "huge", lambda *_: make_rounds())
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=f'^topology "huge".*{message}'):
            build_topology("huge", 4, 4)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10**7


@settings(max_examples=300)
@given(st.integers(1, 6), st.integers(1, 2), st.data())
def test_topology_approaches_the_mean_if_the_powers_of_its_period_do(n, island_size, data):
    permutations = st.lists(st.permutations(range(n)), min_size=1, max_size=3)
    rounds = [np.eye(n)[drawn].mean(0) for drawn in data.draw(st.lists(permutations, min_size=1, max_size=3))]
    limit = np.linalg.matrix_power(np.linalg.multi_dot([np.eye(n), *reversed(rounds)]), 2**20)

    # In float32, the diagonal's remainder is not quite zero.
    topology = build_topology(np.float32(rounds), n * island_size, island_size, island_size)
    assert topology.approaches_mean() == np.allclose(limit, 1 / n)


def test_rounds_that_each_connect_all_workers_may_together_average_none():
    assert not build_topology([shift(3, 1), shift(3, -1)], 3, 3).approaches_mean()
    assert not build_topology([[1, 3], [0, 2], [1, 3], [0, 2]], 4, 4).approaches_mean()
    assert build_topology([[1, 2], [0, 2], [0, 1]], 3, 3).approaches_mean()


def test_int1_takes_a_limited_number_of_rounds_with_a_peer_and_auto_avoids_it_beyond():
    pairs = random_groups(4, size=2, period=MAX_INT1_ROUNDS + 1)
    within_limit = build_topology(pairs[1:] + [np.eye(4), np.full((4, 4), 1 / 4)] * 20, 4, 4)
    assert [choose_codec(name, within_limit) for name in ("int1", "auto")] == ["int1", "auto"]

    beyond_limit = build_topology(pairs, 4, 4)
    assert choose_codec("auto", beyond_limit) == "int8"
    with pytest.raises(ValueError, match=r'17 rounds.*"int1".* at most 16 '):
        require_sendable(beyond_limit, torch.int1)

    too_slow_for_int8 = build_topology([[[0, 1], [0, 1], [2]]] * 400 + [[[0], [1, 2], [1, 2]]], 3, 3)
    assert choose_codec("auto", too_slow_for_int8) == "bfloat16"


def test_auto_takes_bfloat16_on_a_directed_ring_that_is_too_slow_for_int8():
    directed_ring = build_topology([[((rank - 1) % 60, rank) for rank in range(60)]], 60, 1)
    assert choose_codec("auto", directed_ring) == "bfloat16"


@pytest.mark.parametrize("name", ["exp", "ring", "alternating-exp-ring"])
@pytest.mark.parametrize("n_nodes", [2, 255, 1023])
def test_built_in_topologies_take_int1_at_any_size(name, n_nodes):
    assert int1_fits(make_symmetric(build_topology(name, 2 * n_nodes, 2)))


def test_general_round_refuses_codecs_with_a_state_and_unequal_batches():
    topology = build_topology(mixed_period(4)[1:], 4, 4)
    assert [choose_codec(name, topology) for name in ("auto", "float32")] == ["bfloat16", "float32"]
    for name in ("int8", "int4", "int1"):
        with pytest.raises(ValueError, match=f'round 1: .*"{name}".*"bfloat16"'):
            require_sendable(topology, getattr(torch, name))

    require_sendable(topology.with_shares((3, 3, 3, 3)), torch.bfloat16)
    require_sendable(build_topology(RING, 8, 2, island_size=2, shares=(1, 3) * 4), None)
    with pytest.raises(ValueError, match=r"round 1: .*\[1, 2, 3, 4\]: use equal"):
        require_sendable(topology.with_shares((1, 2, 3, 4)), None)


@pytest.mark.parametrize(
    ("groups", "shares", "comm_dtype"),
    [(STAR, (), None), (RING_GROUPS, (1, 2, 3, 4), None), (RING_GROUPS, (), "int8"), (RING_GROUPS, (), "int1")],
)
def test_simulation_computes_groups_that_workers_refuse(groups, shares, comm_dtype):
    x = torch.zeros(4, 5, dtype=torch.float64)
    mix_ = mixing([x], build_topology([groups], 4, 4, shares=shares), comm_dtype)
    nn.init.uniform_(x)

    w = matrix_of(groups) * np.array(shares or 1)
    expected = torch.from_numpy(w / w.sum(1, keepdims=True)) @ x
    mix_([x], 1)
    torch.testing.assert_close(x, expected)
