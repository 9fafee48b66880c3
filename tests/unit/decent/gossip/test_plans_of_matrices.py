"""Whatever a user writes as a round, the workers' plans together compute its matrix, or the round is refused."""

from itertools import combinations, product

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import build_topology
from decent.codecs.factory import require_sendable
from decent.topology import BLOCK, plan_group
from decent.transport.links import list_collectives
from tests.support.graphs import any_groups, draw_matrix, matrix_of, partitions


def run_plans(topology):
    """Return what exchange.py computes in round 0, as one matrix for each of the shards that any plan has.

    This follows the plans alone, and asserts that every message and collective has its counterpart.
    """
    n = topology.world_size
    plans = [plan_group(topology, 0, rank) for rank in range(n)]
    collectives = list_collectives(topology)
    x = np.eye(n)

    def own_shard(rank):
        plan = plans[rank]
        return x[list(plan.shard_owners)].mean(0) if plan.kind == "two_nodes" else x[rank]

    def receive(rank, source):
        assert rank in (plans[source].send_to, *plans[source].targets)
        assert plans[source].shard_owners.index(source) == plans[rank].shard_owners.index(rank)
        assert len(plans[source].shard_owners) == len(plans[rank].shard_owners)
        return own_shard(source) - own_shard(rank)

    def average_shard(rank):
        plan = plans[rank]
        if plan.kind == "all_reduce":
            assert plan.ranks in collectives
            assert all((plans[member].kind, plans[member].ranks) == (plan.kind, plan.ranks) for member in plan.ranks)
            return x[list(plan.ranks)].mean(0)

        for target in plan.targets if plan.send_to is None else [plan.send_to]:
            assert rank in (plans[target].receive_from, *plans[target].sources)
        sources = zip(plan.sources, plan.source_weights, strict=True)
        if plan.receive_from is not None:
            sources = [(plan.receive_from, plan.theirs)]
        return own_shard(rank) + sum(weight * receive(rank, source) for source, weight in sources)

    for plan in plans:
        assert all(plans[owner].shard_owners == plan.shard_owners for owner in plan.shard_owners)
        assert len(plan.shard_owners) == 1 or plan.shard_owners in collectives
        assert topology.smallest_part % (BLOCK * len(plan.shard_owners)) == 0

    averages = [average_shard(rank) for rank in range(n)]
    n_shards = max(len(plan.shard_owners) for plan in plans)
    return [
        np.array([averages[plan.shard_owners[shard % len(plan.shard_owners)]] for plan in plans])
        for shard in range(n_shards)
    ]


def assert_computed_or_rightly_refused(round_, w, *, node_size, island_size=1):
    n_islands = len(w)
    topology = build_topology([round_], n_islands * island_size, node_size, island_size)
    np.testing.assert_allclose(topology.matrix(0), np.kron(w, np.eye(island_size)), rtol=0, atol=1e-6)

    if not np.allclose(w.sum(0), 1, rtol=0, atol=1e-6):
        with pytest.raises(ValueError, match=r"round 0: column \d+ .*sums to"):
            require_sendable(topology, None)
        return

    require_sendable(topology, None)
    for computed in run_plans(topology):
        by_island = computed.reshape(-1, n_islands, island_size).sum(2)  # An island's workers hold the same values.
        assert np.abs(by_island - w.repeat(island_size, axis=0)).max() < 1e-6


@st.composite
def layouts(draw):
    """Draw the number of islands, their size, and the size of a node, for up to 16 workers."""
    island_size = draw(st.sampled_from([1, 1, 2, 3, 4]))
    n_islands = draw(st.integers(1, 16 // island_size))
    n = n_islands * island_size
    sizes = [size for size in range(1, n + 1) if n % size == 0 and 0 in (size % island_size, island_size % size)]
    return n_islands, {"island_size": island_size, "node_size": draw(st.sampled_from(sizes))}


@settings(max_examples=150)
@given(layouts(), st.data())
def test_plans_compute_drawn_groups_however_they_are_written(layout, data):
    n_islands, sizes = layout
    groups = data.draw(partitions(n_islands) | any_groups(n_islands))
    w = matrix_of(groups)
    assert_computed_or_rightly_refused(groups, w, **sizes)

    if np.allclose(w.sum(0), 1):
        assert_computed_or_rightly_refused(w.astype(np.float32), w, **sizes)


@given(layouts(), st.integers(0, 2**32))
def test_plans_compute_drawn_matrices(layout, seed):
    n_islands, sizes = layout
    w = draw_matrix(n_islands, np.random.default_rng(seed))
    assert_computed_or_rightly_refused(w, w, **sizes)


@given(layouts(), st.data())
def test_matrix_of_disjoint_groups_and_cycles_becomes_those_groups(layout, data):
    n_islands, sizes = layout
    groups = data.draw(partitions(n_islands))
    arguments = (n_islands * sizes["island_size"], sizes["node_size"], sizes["island_size"])

    from_matrix = build_topology(matrix_of(groups).astype(np.float32), *arguments)
    assert from_matrix == build_topology([groups], *arguments)
    assert not from_matrix.general_rounds


@pytest.mark.parametrize(("node_size", "island_size"), [(3, 1), (4, 1), (4, 2), (6, 2)])
def test_only_a_group_that_fills_two_nodes_exchanges_as_two_nodes(node_size, island_size):
    """Rank 0 is on a third node, and has no group."""
    per_node = node_size // island_size
    for members in combinations(range(per_node, 3 * per_node), 4):
        groups = [members if island in members else [island] for island in range(3 * per_node)]
        assert_computed_or_rightly_refused(groups, matrix_of(groups), node_size=node_size, island_size=island_size)

        topology = build_topology([groups], 3 * node_size, node_size, island_size)
        assert plan_group(topology, 0, members[0] * island_size).kind == (
            "two_nodes" if per_node == 2 else "all_reduce"
        )


@pytest.mark.extended
@pytest.mark.parametrize(("n", "stride"), [(1, 1), (2, 1), (3, 1), (4, 7), pytest.param(4, 1, marks=pytest.mark.slow)])
def test_plans_compute_every_round_of_groups(n, stride):
    """Most rounds move the mean, and must be refused. Of those, only one in `stride` is tried."""
    lists = [group for size in range(1, n + 1) for group in combinations(range(n), size)]
    rows = dict(zip(lists, [np.isin(range(n), group) / len(group) for group in lists], strict=True))

    for index, groups in enumerate(product(lists, repeat=n)):
        w = np.array([rows[group] for group in groups])
        keeps_the_mean = np.abs(w.sum(0) - 1).max() < 1e-6
        if not keeps_the_mean and index % stride:
            continue

        for node_size in [size for size in range(1, n + 1) if n % size == 0] if keeps_the_mean else [n]:
            assert_computed_or_rightly_refused(groups, w, node_size=node_size)
