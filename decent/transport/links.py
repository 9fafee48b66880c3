"""Which process groups and connections a topology needs. Their number is bounded, however long its period is.

Messages between two ranks use the group of all ranks. Nodes, islands and groups that all-reduce get process groups of
their own, each of which costs threads and sockets, or a communicator's GPU memory. Random groups would need ever more
of those, so they all-reduce through messages along a ring instead.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from decent.topology import Topology, consecutive_ranks, distinct_groups, fills_two_nodes

Ranks = tuple[int, ...]

MAX_ALL_REDUCE_GROUPS = 4  # per rank. A built-in topology needs at most one, and a grid one for each dimension.
SHORT_PERIOD = 24  # This covers the built-in topologies on up to 4,096 nodes.


def list_collectives(topology: Topology) -> list[Ranks]:
    """Return the ranks of every process group that a topology needs. All ranks must create them in this order."""
    node_size = topology.local_world_size
    island_size = topology.island_size
    shard_owners: set[tuple[int, int]] = set()  # a member of each node or island that shares out shards, and its size
    all_reduce_groups: set[Ranks] = set()

    for number, round_ in enumerate(topology.rounds):
        if topology.is_general(number):
            shard_owners.update((rank, island_size) for rank in range(topology.world_size))
            continue

        for group in distinct_groups(round_):
            if fills_two_nodes(topology, group):
                shard_owners.update((rank, node_size) for rank in group)
            elif len(group) > 1:
                shard_owners.update((rank, island_size) for rank in group)
                if len(group) > 2:
                    all_reduce_groups.add(group)

    rank_sets = {consecutive_ranks(rank, size) for rank, size in shard_owners if size > 1}
    groups_per_rank = Counter(chain.from_iterable(all_reduce_groups))
    if max(groups_per_rank.values(), default=0) <= MAX_ALL_REDUCE_GROUPS:
        rank_sets |= all_reduce_groups
    return sorted(rank_sets)


def list_opening_rounds(topology: Topology) -> list[int]:
    """Return rounds that use every connection: all of a short period, and else those that are the first to use one."""
    if topology.period <= SHORT_PERIOD:
        return list(range(topology.period))

    process_groups = {*list_collectives(topology), tuple(range(topology.world_size))}
    opening_rounds = []
    known_links: set[Ranks] = set()
    for number in range(topology.period):
        links = set(_find_links(topology, number, process_groups))
        if not links <= known_links:
            opening_rounds.append(number)
            known_links |= links
    return opening_rounds


def _find_links(topology: Topology, number: int, process_groups: set[Ranks]) -> Iterator[Ranks]:
    """Yield what each rank uses in a round: a source and itself for a message, or the ranks of a collective."""
    for rank, group in enumerate(topology.rounds[number]):
        if topology.is_general(number) or len(group) <= 2:
            yield from ((source, rank) for source in group)
        elif fills_two_nodes(topology, group) or group in process_groups:
            yield group
        else:
            yield group[group.index(rank) - 1], rank  # a ring
