"""Schedules of gossip, which is to average with a few others instead of all: who averages with whom, and when.

A topology repeats a list of rounds. In a round the workers form groups, and those of a group average:

    a ring of four workers:    round 0 (0 1) (2 3)    round 1 (1 2) (3 0)    round 2 as round 0

Each worker counts as much as it has sequences in a step, usually the same. Groups are disjoint, except in `exp` on a
number of workers that is not a power of two: there each worker receives from one and sends to another. If the workers
are in islands, islands form the groups: worker l of an island averages with the workers l of others.

There is one round in each step. On a slow network a step exchanges a part of the parameters only. Each part goes on by
one round when it travels again, and is one round behind the part after it, so that nodes mostly still take turns on
the network:

    step      1  2  3 | 4  5  6  7 | ...         four parts; in step 0 all workers are equal, and nothing travels
    part      1  2  3 | 0  1  2  3 |
    round     1  2  3 | 1  2  3  4 |
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

import numpy as np
from numpy.typing import NDArray

BLOCK = 1024  # parameters: a part has whole blocks, each with a width of its own in eight bits
Shares = tuple[int, ...]  # sequences that each worker takes in a step; () means equally many
Round = tuple[tuple[int, ...], ...]  # entry i: ranks that worker i averages, sorted, i included


@dataclass(frozen=True)
class Topology:
    name: str
    world_size: int  # n
    local_world_size: int  # workers per node; rank // local_world_size is the node
    rounds: tuple[Round, ...]
    island_size: int = 1
    shares: Shares = ()

    @cached_property
    def counts(self) -> NDArray[np.float64]:
        """How much each worker counts in averages: as much as its island has sequences."""
        shares = np.array(self.shares or [1.0] * self.world_size).reshape(-1, self.island_size)
        return shares.mean(1).repeat(self.island_size)

    def weight_of(self, rank: int) -> float:
        """Return how much a worker counts in the mean of all, if they count 1 on average."""
        return self.counts[rank] / self.counts.mean()

    @property
    def period(self) -> int:
        """Number of rounds after which the schedule repeats."""
        return len(self.rounds)

    def group(self, round_: int, rank: int) -> tuple[int, ...]:
        """Ranks whose parameters `rank` averages in a round, itself included, sorted."""
        return self.rounds[round_ % self.period][rank]

    def weights(self, round_: int, rank: int) -> NDArray[np.float64]:
        """Return the weights that `rank` gives to its group. The sum of counts * x over all workers stays."""
        group = self.group(round_, rank)
        counts = self.counts[list(group)]
        if len(group) == 2 and self.group(round_, sum(group) - rank) != group:  # it sends to another one
            taken = self.counts.min() / self.counts[rank] / 2
            counts = np.array([1 - taken if i == rank else taken for i in group])
        return counts / counts.sum()

    def matrix(self, round_: int) -> NDArray[np.float64]:
        """Mixing matrix W of a round, (n, n), whose row i holds the weights of worker i. Doubly stochastic if all count
        as much."""
        w = np.zeros((self.world_size, self.world_size))
        for rank in range(self.world_size):
            w[rank, list(self.group(round_, rank))] = self.weights(round_, rank)
        return w

    def require_connected(self) -> None:
        """Raise a ValueError if the workers would train several models, as rounds that are drawn may let them."""
        reached = set(range(self.island_size))
        while new := {i for group in {r[rank] for r in self.rounds for rank in reached} for i in group} - reached:
            reached |= new
        if apart := set(range(self.world_size)) - reached:
            raise ValueError(f'"{self.name}" never brings the parameters of rank {min(apart)} to rank 0: add rounds')

    @cached_property
    def smallest_part(self) -> int:
        """Return how many parameters the smallest part has: a block for each shard."""
        return BLOCK * max(len(plan_group(self, round_, 0).shard_owners) for round_ in range(self.period))

    def slice_of(self, part: int, n_parts: int, size: int) -> slice:
        """Return where a part is in a buffer of this size. Parts of a small buffer can be empty."""
        n = size // self.smallest_part
        return slice(*(n * i // n_parts * self.smallest_part for i in (part, part + 1)))


def choose_part(step: int, n_parts: int) -> tuple[int, int]:
    """Return which part travels in a step, and in which round."""
    return step % n_parts, step // n_parts + step % n_parts


def count_moment_parts(every: int, n_parts: int, period: int) -> int:
    """Return into how many parts an optimizer's first moments are divided, if the parameters have n_parts.

    Within `every` steps each part of them meets all neighbours, whose mean it needs. But in a step no larger part of
    the moments travels than of the parameters.
    """
    return max(1, every // period, n_parts)


@dataclass(frozen=True)
class Group:
    """The workers that one worker has to do with in one round, and how they average."""

    kind: Literal["stay", "pair", "two_nodes", "all_reduce"]  # a pair of workers, or of islands
    ranks: tuple[int, ...]  # sorted, with this worker, and in overlapping groups also with whoever receives from it
    # A part is divided among the workers of this node in two_nodes, else of this island:
    shard_owners: tuple[int, ...]
    send_to: int | None = None  # pair, two_nodes: the rank that needs our shard
    receive_from: int | None = None  # the rank whose shard we need: another one where groups overlap
    theirs: float = 0.5  # pair, two_nodes: the weight of what we receive
    ours: float = 1.0  # two_nodes, all_reduce: how much this worker counts, if those on its side count 1 on average


def plan_group(topology: Topology, round_: int, rank: int) -> Group:
    """Return the group of a rank in a round."""
    ranks, local, k = topology.group(round_, rank), topology.local_world_size, topology.island_size
    island = tuple(range(rank - rank % k, rank - rank % k + k))
    if len(ranks) == 1:
        return Group("stay", ranks, ranks)
    if len(ranks) == 2:
        (source,) = set(ranks) - {rank}
        target = source
        if topology.group(round_, source) != ranks:  # groups overlap
            (target,) = {i for i in range(topology.world_size) if rank in topology.group(round_, i)} - {rank}
        theirs = topology.weights(round_, rank)[ranks.index(source)]
        return Group("pair", tuple(sorted({*ranks, target})), island, target, source, theirs)
    counts, on_our_node = topology.counts, np.array(ranks) // local == rank // local
    if len({i // local for i in ranks}) == 2 and on_our_node.sum() == len(ranks) / 2:
        (counterpart,) = {i for i in ranks if i % local == rank % local} - {rank}
        first = rank - rank % local
        node = slice(first, first + local)
        theirs = topology.weights(round_, rank)[~on_our_node].sum()
        ours = counts[rank] / counts[node].mean()
        return Group("two_nodes", ranks, tuple(range(first, first + local)), counterpart, counterpart, theirs, ours)
    return Group("all_reduce", ranks, island, ours=counts[rank] / counts[list(ranks)].mean())


def build_topology(
    name: str | None, world_size: int, local_world_size: int, island_size: int = 1, shares: Shares = (), seed: int = 42
) -> Topology:
    """Return the topology `name` on world_size workers, local_world_size of them on each node.

    None means alternating-exp-ring on an even number of nodes (or of islands that are larger), else exp. With shares it
    is ring where exp would send in one direction: unequal workers would mix slowly.
    Raises a ValueError if there is no such topology, or it does not fit the world.
    """
    if name not in (None, *TOPOLOGIES):
        raise ValueError(f'train.topology = "{name}" is not one of {", ".join(TOPOLOGIES)}')
    if world_size < 1 or local_world_size < 1 or world_size % local_world_size:
        raise ValueError(f"{world_size} workers cannot be {local_world_size} on every node")
    n, n_local = count_islands(world_size, local_world_size, island_size)
    n_nodes = n // n_local  # or islands, if these are larger
    usual = "ring" if shares and not _is_power_of_two(n) else "exp"
    name = name or ("alternating-exp-ring" if n_nodes % 2 == 0 else usual)
    if name == "alternating-exp-ring" and n_nodes % 2:
        unit = "island" if island_size > local_world_size else "node"
        has = f"{n_nodes} {unit}{'s' * (n_nodes > 1)} x {world_size // n_nodes} workers"
        needs = f"needs an even number of {unit}s; this run has {has}"
        raise ValueError(f'topology = "{name}" {needs}: use "exp", "ring" or "complete"')
    rounds = tuple(TOPOLOGIES[name](n, n_local, seed))
    if island_size > 1:
        rounds = tuple(_over_workers(round_, island_size) for round_ in rounds)
    return Topology(name, world_size, local_world_size, rounds, island_size, shares)


def count_islands(world_size: int, local_world_size: int, island_size: int) -> tuple[int, int]:
    """Return the number of islands, and how many are on a node, at least 1. A ValueError names the sizes that fit."""

    def fits(k: int) -> bool:
        return k > 0 and world_size % k == 0 and (local_world_size % k == 0 or k % local_world_size == 0)

    if not fits(island_size):
        sizes = ", ".join(str(k) for k in range(1, world_size + 1) if fits(k))
        workers = f"{world_size} workers, {local_world_size} on every node"
        raise ValueError(f"train.island_size = {island_size} does not divide {workers}: use one of {sizes}")
    return world_size // island_size, max(1, local_world_size // island_size)


def _over_workers(islands: Round, island_size: int) -> Round:
    """Return the round of the workers in a round of islands. Members of a group share one tuple, as in any round."""
    workers = {group: [tuple(j * island_size + i for j in group) for i in range(island_size)] for group in set(islands)}
    return tuple(group for island in islands for group in workers[island])


def _complete(n: int, *_: int) -> list[Round]:
    return [_groups(n, [tuple(range(n))])]


def _ring(n: int, *_: int) -> list[Round]:
    """Edges (s, s+1), (s+2, s+3) ... of a ring from s on; a cycle of odd length needs a third round."""
    starts = [0] if n == 1 else [0, 1] if n % 2 == 0 else [0, 1, -1]
    return [_groups(n, [((s + 2 * k) % n, (s + 2 * k + 1) % n) for k in range(n // 2)]) for s in starts]


def _exp(n: int, *_: int) -> list[Round]:
    """Hops of 1, 2, 4 ... ranks: between pairs if n is a power of two, else in one direction (Ying et al. 2021,
    "Exponential Graph is Provably Efficient for Decentralized Deep Training")."""
    hops = [2**r for r in range((n - 1).bit_length())]
    if _is_power_of_two(n):
        return [_groups(n, [(i, i ^ hop) for i in range(n) if i < i ^ hop]) for hop in hops or [0]]
    return [tuple(tuple(sorted((i, (i - hop) % n))) for i in range(n)) for hop in hops]


def _alternating_exp_ring(n: int, local_world_size: int, *_: int) -> list[Round]:
    """Every second pair of nodes averages over both, while the workers of the others average inside their node.

        nodes that average, alone or in pairs, with all their workers:

        round 0: (0) (1) (2 3)    1: (0 1) (2) (3)    2: (0) (2) (1 3)    3: (0 2) (1) (3)

    So every node sends in round 0 or 1, in 2 or 3, and so on, and at any time half of the nodes do.
    """
    n_nodes = n // local_world_size
    nodes = [tuple(range(a * local_world_size, (a + 1) * local_world_size)) for a in range(n_nodes)]
    rounds: list[Round] = []
    for r, pairs in enumerate(_node_pairs(n_nodes)):
        for half in (0, 1):
            groups: list[tuple[int, ...]] = []
            for number, (a, b) in enumerate(pairs, start=r * len(pairs)):  # counted through all rounds
                groups += [nodes[a], nodes[b]] if number % 2 == half else [nodes[a] + nodes[b]]
            rounds.append(_groups(n, groups))
    return rounds


def _node_pairs(n_nodes: int) -> list[list[tuple[int, int]]]:
    """Pairs of nodes, by round, that hold every node once: a and a XOR 2^r if the number of nodes is a power of two.

    On any other even number, for which no schedule is published, even nodes meet the odd node 1, 3, 7 ... after them.
    A round multiplies the distance to the mean by at most 0.71 on up to 48 nodes (pairs along a ring of 48: 0.99).
    """
    if _is_power_of_two(n_nodes):
        return [[(a, a ^ 2**r) for a in range(n_nodes) if a < a ^ 2**r] for r in range(n_nodes.bit_length() - 1)]
    hops = [2**r - 1 for r in range(1, n_nodes.bit_length())]
    return [[(a, (a + hop) % n_nodes) for a in range(0, n_nodes, 2)] for hop in hops]


# By name: the rounds of one period, for n workers, the workers of a node, and the run's seed.
TOPOLOGIES: dict[str, Callable[[int, int, int], list[Round]]] = {
    "complete": _complete,
    "exp": _exp,
    "ring": _ring,
    "alternating-exp-ring": _alternating_exp_ring,
}


def _groups(n: int, groups: list[tuple[int, ...]]) -> Round:
    """Return the round of these groups; a rank that is in no group keeps its own parameters."""
    of_rank: list[tuple[int, ...]] = [(i,) for i in range(n)]
    for group in groups:
        members = tuple(sorted(group))
        for rank in members:
            of_rank[rank] = members
    return tuple(of_rank)


def _is_power_of_two(n: int) -> bool:
    return n & (n - 1) == 0
