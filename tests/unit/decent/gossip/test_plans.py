"""Communication plans and fragments. tests/multirank/test_decent_dp.py tests the communication itself."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from decent import build_topology
from decent.topology import BLOCK, Group, choose_part, plan_group
from decent.transport.channel import list_collectives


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
