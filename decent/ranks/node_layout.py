"""Finding the nodes under a launcher that numbers a node's workers, but does not set LOCAL_WORLD_SIZE.

Azure ML and the usual wrappers for LSF and PBS are such launchers. Without a count, every worker would be a node.
Under any launcher, a node's ranks must be consecutive, which they are not if mpiexec deals them to the hosts in turn.
"""

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from decent.ranks import groups
from decent.ranks.launch import machine_name
from decent.ranks.world import World


class Place(NamedTuple):
    host: str
    local_rank: int


def count_node_sizes(places: Sequence[Place]) -> tuple[int, ...]:
    """Return the size of every rank's node. Raises a ValueError unless each node has consecutive ranks."""
    first_ranks = sorted({0, *(rank for rank, place in enumerate(places) if place.local_rank == 0)})

    sizes: list[int] = []
    for first, end in pairwise([*first_ranks, len(places)]):
        expected = [Place(places[first].host, local_rank) for local_rank in range(end - first)]
        if list(places[first:end]) != expected:
            raise ValueError("the ranks of a host are not consecutive")
        sizes += [end - first] * (end - first)
    return tuple(sizes)


def are_dealt_in_turn(places: Sequence[Place]) -> bool:
    """Return whether any host continues its local ranks after a worker of another host."""
    hosts = [place.host for place in places]
    return any(
        place.local_rank > 0 and place.host != hosts[rank - 1] and place.host in hosts[:rank]
        for rank, place in enumerate(places)
    )


def with_counted_nodes(world: World, require_fit: Callable[[World], object]) -> tuple[World, str | None]:
    """Return the world with the nodes that the local ranks show, or else unchanged, with a warning. A collective.

    Args:
        require_fit: raises a ValueError, on all ranks alike, if the configuration cannot run on a world's nodes.
    """
    if world.world_size == 1:
        return world, None

    is_own_node = os.environ.get("LOCAL_WORLD_SIZE") == "1"  # A size that is set has precedence.
    local_rank = 0 if is_own_node else world.local_rank
    per_rank = world.all_gather((machine_name(), local_rank, world.local_world_size))
    places = [Place(host, local_rank) for host, local_rank, _ in per_rank]

    if are_dealt_in_turn(places):
        return world, (
            "The ranks are dealt to the hosts in turn (round-robin), so the topology does not see the real nodes, and "
            "may send several times as much between them: give each host consecutive ranks, as with MPICH's -ppn 4 or "
            "Open MPI's --map-by ppr:4:node"
        )

    has_node_sizes = any(size > 1 for _, _, size in per_rank)
    if has_node_sizes or not any(place.local_rank for place in places):
        return world, None

    try:
        node_sizes = count_node_sizes(places)
        counted = replace(world, local_world_size=node_sizes[world.rank], node_sizes=node_sizes)
        require_fit(counted)
    except ValueError as error:
        return world, (
            "Every worker counts as a node, because LOCAL_WORLD_SIZE is not set, "
            f"and the nodes that LOCAL_RANK shows cannot be used: {error}"
        )

    os.environ["LOCAL_WORLD_SIZE"] = str(counted.local_world_size)  # The backends read it.
    groups.set_node_ranks(counted.node_ranks)
    return counted, None
