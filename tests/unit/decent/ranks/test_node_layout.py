"""decent/ranks/node_layout.py: the sizes of the nodes, from the ranks' hosts and local ranks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.ranks.node_layout import Place, are_dealt_in_turn, count_node_sizes, with_counted_nodes
from decent.ranks.world import World


@given(st.lists(st.integers(1, 8), min_size=1, max_size=6), st.booleans())
def test_sizes_are_those_that_torchrun_would_set(sizes, hosts_differ):
    places = [Place(f"host{node * hosts_differ}", rank) for node, size in enumerate(sizes) for rank in range(size)]
    assert count_node_sizes(places) == tuple(size for size in sizes for _ in range(size))
    assert not are_dealt_in_turn(places)


@pytest.mark.parametrize("places", ["a0 b0 a1 b1", "a0 a1 b2 b3", "a1 a0"], ids=["round robin", "global", "reversed"])
def test_other_orders_are_not_counted(places):
    with pytest.raises(ValueError, match="consecutive"):
        count_node_sizes([Place(host, int(local_rank)) for host, local_rank in places.split()])


@given(st.integers(2, 6), st.integers(2, 8))
def test_ranks_that_are_dealt_in_turn_are_recognized(n_hosts, size):
    assert are_dealt_in_turn([Place(f"host{host}", rank) for rank in range(size) for host in range(n_hosts)])


def test_workers_with_a_host_name_each_are_not_dealt_in_turn():
    assert not are_dealt_in_turn([Place(f"container{rank}", rank % 2) for rank in range(4)])


def test_single_process_gets_no_warning_whatever_its_local_rank(monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "1")
    world = World.from_env()
    assert with_counted_nodes(world, require_fit=lambda _: None) == (world, None)
