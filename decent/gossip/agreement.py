"""Making sure that all ranks train with the same mixing matrices. Otherwise they would wait for each other forever."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from decent.errors import SetupError
from decent.gossip.rounds import TOLERANCE
from decent.ranks.detection.liveness import blame_all
from decent.ranks.groups import ensure_cpu_group
from decent.ranks.world import World
from decent.topology import Topology, naming_round

_ADVICE = "give all ranks the same graph, and draw a random one from the seed"


def agree_on_topology(build: Callable[[], Topology], *, seed: int, timeout_s: float | None) -> Topology:
    """Return the topology that `build` makes, with rank 0's rounding of its weights. A collective.

    All ranks raise an error if it fails on any, and a ValueError if their matrices differ by more than rounding.
    """
    world = World.from_env()
    with blame_all(step=0):
        ensure_cpu_group(timeout_s)
        try:
            topology = build()
        except Exception as error:  # A user's function may fail in any way.
            _share_error(error, world)
            raise

        graph = (topology.rounds, topology.given_weights)
        per_rank = world.all_gather((f"{topology.name} {topology.island_size} {seed}", hash(graph)))
        has_other_settings = len({settings for settings, _ in per_rank}) > 1  # Replica will name that setting.
        if has_other_settings or len(set(per_rank)) == 1:
            return topology

        # Even the last bit of a weight can decide whether there is an edge, or which plan a round takes.
        rounds, given_weights = world.broadcast(graph, source=0)
        first = replace(topology, rounds=rounds, given_weights=given_weights)
        with world.raise_on_all_ranks():
            require_same_matrices(topology, first)
        return first


def _share_error(error: Exception, world: World) -> None:
    """Raise a SetupError on all ranks, unless all have this same error. Ranks without one are in an all_gather."""
    message = str(error) if isinstance(error, ValueError) else repr(error)
    try:
        world.agree_on_errors(message)
    except SetupError as shared:
        if shared.rank is not None:
            raise


def require_same_matrices(topology: Topology, first: Topology) -> None:
    """Raise a ValueError that names a weight in which a rank's topology differs from `first`, which is rank 0's."""
    if topology.period != first.period:
        raise ValueError(
            f'topology "{topology.name}" has {topology.period} rounds, but {first.period} on rank 0: {_ADVICE}'
        )

    for number in range(topology.period):
        found = topology.island_matrix(number)
        expected = first.island_matrix(number)
        for i, j in np.argwhere(np.abs(found - expected) > TOLERANCE):
            with naming_round(topology.name, number):
                raise ValueError(f"W[{i}, {j}] is {found[i, j]:.7g}, but {expected[i, j]:.7g} on rank 0: {_ADVICE}")
