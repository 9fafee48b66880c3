"""decent/ranks/collectives.py: the state crosses each link once, and a node that has just joined only receives."""

from collections import Counter

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent import World
from decent.ranks import collectives
from decent.ranks.collectives import plan_transfers, sum_over_holders_
from tests.multirank.workers import bytes_received, run_workers


@given(node_sizes=st.lists(st.integers(1, 4), min_size=1, max_size=9), data=st.data())
def test_every_rank_receives_once_and_newcomers_send_to_no_other_node(node_sizes, data):
    node_of_rank = [node for node, size in enumerate(node_sizes) for _ in range(size)]
    ranks = range(len(node_of_rank))
    holders = data.draw(st.sets(st.sampled_from(ranks), min_size=1))
    relays = data.draw(st.sets(st.sampled_from(ranks)))

    has_value = set(holders)
    copies_to_node = Counter()
    for source, destination in plan_transfers(node_of_rank, holders, relays):
        assert source in has_value
        assert destination not in has_value
        has_value.add(destination)
        if node_of_rank[source] != node_of_rank[destination]:
            assert source in holders | relays
            copies_to_node[node_of_rank[destination]] += 1

    assert has_value == set(ranks)
    assert copies_to_node == dict.fromkeys(set(node_of_rank) - {node_of_rank[rank] for rank in holders}, 1)


def test_relays_share_the_sending():
    transfers = plan_transfers(range(16), holders=[0], relays=range(16))
    assert max(Counter(source for source, _ in transfers).values()) == 4


def sum_of_ranks(holders):
    collectives.PIECE_BYTES = 300_000
    world = World.from_env()
    values = torch.arange(250_000.0) + world.rank

    before = bytes_received()
    sum_over_holders_(values, world, holders=holders, relays=[])
    assert torch.equal(values, len(holders) * torch.arange(250_000.0) + sum(holders))
    return round((bytes_received() - before) / values.nbytes, 1)


@pytest.mark.linux
@pytest.mark.parametrize(("holders", "copies_received"), [([2], [1, 1, 0, 1]), ([1, 3], [1, 1, 1, 1])])
def test_all_ranks_get_the_sum_for_one_copy_each(launcher, holders, copies_received):
    assert run_workers(launcher, 4, sum_of_ranks, holders, local_world_size=2) == copies_received
