"""Communication plans and fragments. tests/multirank/test_decent_dp.py tests the communication itself."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import build_topology
from decent.topology import BLOCK, Group, choose_part, plan_group
from decent.transport.links import MAX_ALL_REDUCE_GROUPS, list_collectives, list_opening_rounds
from tests.support.graphs import random_groups, static_ring


def test_groups_say_who_sends_to_whom():
    two_nodes = plan_group(build_topology("alternating-exp-ring", 8, 4), 1, 5)  # by shards
    assert two_nodes == Group("two_nodes", tuple(range(8)), (4, 5, 6, 7), send_to=1, receive_from=1)
    directed = plan_group(build_topology("exp", 6, 6), 1, 0)
    assert directed == Group("pair", (0, 2, 4), (0,), send_to=2, receive_from=4)
    assert plan_group(build_topology("ring", 3, 3), 0, 2).kind == "stay"


def test_collectives_are_listed_in_order_and_pairs_need_none():
    assert list_collectives(build_topology("exp", 8, 4)) == list_collectives(build_topology("exp", 6, 2)) == []
    assert list_collectives(build_topology("alternating-exp-ring", 8, 2)) == [(0, 1), (2, 3), (4, 5), (6, 7)]
    assert list_collectives(build_topology("complete", 6, 2)) == [(0, 1, 2, 3, 4, 5)]


def test_only_a_few_groups_per_rank_get_process_groups():
    few = build_topology(random_groups(8, size=4, period=MAX_ALL_REDUCE_GROUPS) * 10, 8, 8)
    assert len(list_collectives(few)) == 2 * MAX_ALL_REDUCE_GROUPS

    rounds = random_groups(8, size=4, period=100)
    assert list_collectives(build_topology(rounds, 8, 8)) == []
    assert list_collectives(build_topology(rounds, 16, 16, island_size=2)) == [(i, i + 1) for i in range(0, 16, 2)]


@pytest.mark.timeout(10)
def test_dense_matrix_of_many_workers_is_planned_in_seconds():
    topology = build_topology(np.eye(1600) / 2 + 1 / 3200, 1600, 8)
    assert topology.approaches_mean()
    assert list_collectives(topology) == []
    assert len(plan_group(topology, 0, 1599).sources) == 1599


@pytest.mark.parametrize("group_size", [2, 4])
def test_opening_rounds_use_every_connection_and_do_not_grow_with_the_period(group_size):
    topology = build_topology(random_groups(8, group_size, period=1000) + static_ring(8) * 30, 8, 8)

    def edges_of(rounds):
        edges = set()
        for round_ in rounds:
            for rank in range(8):
                plan = plan_group(topology, round_, rank)
                previous = plan.ranks[plan.ranks.index(rank) - 1]  # the peer, or the source on a ring
                edges |= {(source, rank) for source in plan.sources or [previous]}
        return edges

    opening_rounds = list_opening_rounds(topology)
    assert edges_of(opening_rounds) == edges_of(range(topology.period))
    assert len(opening_rounds) < 8 * 7


def test_opening_rounds_include_a_rare_round():
    pairs, other_pairs = ([(rank, rank ^ hop) for rank in range(4)] for hop in (1, 2))
    assert list_opening_rounds(build_topology([pairs] * 99 + [other_pairs], 4, 2)) == [0, 99]


@given(st.integers(1, 40), st.integers(1, 9))
def test_fragments_cover_a_buffer_once(n_blocks, n_fragments):
    topology, found = build_topology("alternating-exp-ring", 4, 2), np.zeros(2 * n_blocks * BLOCK)
    for fragment in range(n_fragments):
        span = topology.slice_of(fragment, n_fragments, len(found))
        assert (span.stop - span.start) % (2 * BLOCK) == 0  # a node's two workers divide it
        found[span] += 1
    assert (found == 1).all()


@given(st.integers(1, 24), st.integers(0, 1000))
def test_a_fragment_advances_one_round_each_time_it_is_sent(n_fragments, step):
    fragment, round_ = choose_part(step, n_fragments)
    assert choose_part(step + n_fragments, n_fragments) == (fragment, round_ + 1)  # The int8 proof relies on this.
    assert {choose_part(step + i, n_fragments)[0] for i in range(n_fragments)} == {*range(n_fragments)}
