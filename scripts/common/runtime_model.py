"""Predicts the time of a training step on a cluster. docs/results/runtime-model.md gives the formulas.

An island is a group of workers that all-reduce their gradients in every step, and so hold identical parameters. Under
DDP all workers form one island; under plain gossip each worker is its own. Islands wait for each other only when they
need the result of an exchange:

    island       forward, backward | wait | mix, update | forward, backward | wait | mix, update
    gradients         └─ buckets ─────┘                        └─ buckets ─────┘
    parameters   ──── exchange ───────┘                 └───── exchange ───────┘

In names, "card" stands for a node's NIC. A volume is an amount of traffic, as a multiple of the data being averaged.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from decent.codecs.facts import CODECS
from decent.topology import Round, build_topology, count_islands, count_moment_parts, distinct_groups

# PyTorch DDP all-reduces gradients in buckets of these sizes.
FIRST_BUCKET_BYTES = 2**20
BUCKET_BYTES = 25 * 2**20

# The time of x <- W x relative to an optimizer update. Both are memory-bound: mixing moves 2 tensors, AccumAdamW 9.
MIX = 2 / 9

Floats = NDArray[np.float64]

INT1_ITEMSIZE = CODECS["int1"].bytes_per_value

# Streaming DiLoCo is modeled as a topology in which all workers average, and send directly to each other.
ALL_TO_ALL = "all-to-all"


@dataclass(frozen=True)
class Cluster:
    """The size and the links of a cluster. Bandwidths are in payload bytes per second, in each direction.

    Attributes:
        bandwidth, latency_s: The link between nodes. All workers of a node share its NIC.
        local_bandwidth, local_latency_s: The link of each worker within its node.
        all_reduce_bandwidth: The rate that an all-reduce reaches between nodes, which may be below `bandwidth`.
    """

    n_nodes: int
    workers_per_node: int
    bandwidth: float = np.inf
    latency_s: float = 0.0
    local_bandwidth: float = np.inf
    local_latency_s: float = 0.0
    all_reduce_bandwidth: float = np.inf

    @property
    def world_size(self) -> int:
        return self.n_nodes * self.workers_per_node


@dataclass(frozen=True)
class Work:
    """One worker's part of a step.

    Attributes:
        parameter_bytes: The size of the model in float32.
        last_bytes: The size of gradients that are complete only at the end of backward, such as a tied embedding's.
        spread: The standard deviation of forward + backward from step to step, relative to its mean.
    """

    forward_s: float
    backward_s: float
    update_s: float
    parameter_bytes: float
    last_bytes: float = 0.0
    spread: float = 0.0


@dataclass(frozen=True)
class Method:
    """How workers communicate.

    Attributes:
        island_size: Workers that all-reduce their gradients. The world size means DDP.
        every: The steps in which all parameters are sent once. None means that parameters are never sent.
        topology: The gossip topology or ALL_TO_ALL, which send one fragment per step. None means a blocking all-reduce
            of all parameters every `every` steps, as in DiLoCo without streaming.
        itemsize: Bytes per number on the network.
        moments_every: train.average_moments_every if the optimizer's momentum is exchanged too. That is in int8,
            unless the parameters are in int1.
        momentum_fraction: The fraction of the parameters whose momentum is exchanged.
    """

    island_size: int = 1
    every: int | None = None
    topology: str | None = None
    itemsize: float = 4
    bucket_bytes: float = BUCKET_BYTES
    moments_every: int | None = None
    momentum_fraction: float = 1.0

    @property
    def sends_signs(self) -> bool:
        return self.itemsize == INT1_ITEMSIZE

    def gradient_bytes(self, work: Work) -> float:
        """Return the size of the all-reduced gradients. DDP compresses them; the islands of gossip do not."""
        compression = self.itemsize / 4 if self.every is None else 1
        return work.parameter_bytes * compression

    def step_bytes(self, work: Work, period: int) -> float:
        """Return the mean bytes per step that a worker exchanges with a peer, in a topology of `period` rounds."""
        bytes_per_parameter = self.itemsize / self.every if self.every else 0.0
        if self.moments_every:
            momentum_itemsize = self.itemsize if self.sends_signs else 1
            n_fragments = count_moment_parts(self.moments_every, self.every or 1, period)
            bytes_per_parameter += self.momentum_fraction * momentum_itemsize / n_fragments
        return work.parameter_bytes / 4 * bytes_per_parameter


class Prediction(NamedTuple):
    step_s: float  # The mean over workers and steps.
    hidden: float  # The fraction of communication time that overlaps with compute.
    sent_bytes: float  # The traffic per step through each NIC.


def predict(cluster: Cluster, work: Work, method: Method) -> Prediction:
    """Return the prediction for a method. Raise a ValueError if the method does not fit the cluster."""
    step_s = mean_step_s(cluster, work, method)

    # Compare with a cluster whose links take no time, and with a step that computes nothing.
    compute_only_s = mean_step_s(Cluster(cluster.n_nodes, cluster.workers_per_node), work, method)
    no_compute = replace(work, forward_s=0.0, backward_s=0.0, update_s=0.0)
    communication_s = mean_step_s(cluster, no_compute, method)
    hidden = 1.0
    if communication_s:
        exposed_s = step_s - compute_only_s
        hidden = min(1.0, max(0.0, 1 - exposed_s / communication_s))

    return Prediction(step_s, hidden, _sent_bytes(cluster, work, method))


def _sent_bytes(cluster: Cluster, work: Work, method: Method) -> float:
    """Return the mean bytes per step that a node sends to other nodes."""
    rounds = plan_rounds(cluster.world_size, cluster.workers_per_node, method.island_size, method.topology)
    if rounds:
        volume = float(np.mean([round_.sent for round_ in rounds]))
    elif cluster.n_nodes > 1:
        volume = ring_volume(cluster.world_size)
    else:
        volume = 0.0

    sent_bytes = method.step_bytes(work, len(rounds)) * volume
    if method.island_size > cluster.workers_per_node:
        sent_bytes += ring_volume(method.island_size) * method.gradient_bytes(work)
    return sent_bytes


@cache  # Variants, and the points of a plot, repeat many simulations.
def mean_step_s(cluster: Cluster, work: Work, method: Method) -> float:
    """Return the mean step time over all workers and at least 100 simulated steps. The result is deterministic."""
    rounds = plan_rounds(cluster.world_size, cluster.workers_per_node, method.island_size, method.topology)
    cycle = len(rounds) or method.every or 1
    n_steps = cycle * max(2, math.ceil(100 / cycle))

    # Compute times are log-normal, with mean 1.
    normal = np.random.default_rng(0).standard_normal((cycle + n_steps, cluster.world_size))
    slowness = np.exp(work.spread * normal - work.spread**2 / 2)

    # The first cycle is a warmup: it begins with all workers in lockstep.
    ends = end_times(cluster, work, method, slowness).mean(axis=1)
    return float(ends[-1] - ends[cycle - 1]) / n_steps


def averaging_s(cluster: Cluster, work: Work, method: Method) -> float:
    """Return the time for which an evaluation waits for the mean of all workers' parameters, in float32."""
    if method.island_size == cluster.world_size:  # They are already identical.
        return 0.0
    return _all_reduce_s(cluster, cluster.world_size, work.parameter_bytes)


def choose_every(cluster: Cluster, work: Work, method: Method) -> int:
    """Return the smallest `every` with which the network adds at most 5% to a step.

    That approximates fragments = "auto", which leaves a margin for noise, and so may choose a few more.
    """
    instant_network = replace(cluster, bandwidth=np.inf, latency_s=0.0, all_reduce_bandwidth=np.inf)
    limit_s = 1.05 * mean_step_s(instant_network, work, method)

    def is_fast_enough(every: int) -> bool:
        return mean_step_s(cluster, work, replace(method, every=every)) <= limit_s

    candidates = range(1, 1024)
    return candidates.start + bisect_left(candidates, True, key=is_fast_enough)


def end_times(cluster: Cluster, work: Work, method: Method, slowness: Floats) -> Floats:
    """Simulate training, and return the time in seconds at which each island ends each step, (n_steps, n_islands).

    Args:
        slowness: Factors on the time of forward and backward, (n_steps, world_size).
    """
    n = cluster.world_size
    n_local = cluster.workers_per_node
    k = method.island_size
    rounds = plan_rounds(n, n_local, k, method.topology)
    step_bytes = method.step_bytes(work, len(rounds))

    # An island is as slow as its slowest worker, and then waits for its last gradients.
    island_slowness = slowness.reshape(len(slowness), -1, k).max(axis=2)  # (n_steps, n_islands)
    compute_s = island_slowness * (work.forward_s + work.backward_s)
    compute_s += _exposed_gradient_s(cluster, work, method)

    # If an island spans nodes, its gradients use the NICs too, and the parameters queue behind them.
    n_crossings = 2 if method.topology == ALL_TO_ALL else 1
    delay_s = n_crossings * cluster.latency_s
    if k > n_local:
        delay_s += _all_reduce_s(cluster, k, method.gradient_bytes(work))

    ends = np.empty_like(compute_s)
    clock = np.zeros(n // k)
    arrival = np.zeros(n // k)  # The time at which each island's exchange in flight completes.
    cards_free = np.zeros(n // max(k, n_local))
    for step in range(len(ends)):
        clock = clock + compute_s[step]

        if method.every and rounds:
            # Gossip waits for the previous exchange, mixes, updates, and starts the next exchange.
            clock = np.maximum(clock, arrival) + (1 + MIX) * work.update_s
            sweep, fragment = divmod(step + 1, method.every)
            round_ = rounds[(sweep + fragment) % len(rounds)]
            sent, cards_free = round_.send(clock, cards_free, step_bytes / cluster.bandwidth)
            arrival = sent + round_.inside * (step_bytes / cluster.local_bandwidth) + delay_s
        else:
            clock += work.update_s
            if method.every and (step + 1) % method.every == 0:
                # DiLoCo's outer step blocks all workers.
                clock[:] = clock.max() + _all_reduce_s(cluster, n, step_bytes * method.every)

        ends[step] = clock
    return ends


class PlannedRound(NamedTuple):
    """One round of a topology over islands, as arrays for the simulation.

    Attributes:
        members: The islands of all groups, concatenated.
        first: The index in `members` at which each group begins, (n_groups,).
        group: The group of each island, (n_islands,).
        card: The volume that an island's group sends through each of its NICs, (n_islands,).
        ahead: The volume that other groups send through an island's NIC before its turn, (n_islands,).
        inside: The volume that an island sends within its node, (n_islands,).
        sent: The volume that all groups together send through each NIC, (n_cards,).
    """

    members: NDArray[np.intp]
    first: NDArray[np.intp]
    group: NDArray[np.intp]
    card: Floats
    ahead: Floats
    inside: Floats
    sent: Floats

    def send(self, ready: Floats, cards_free: Floats, card_s: float) -> tuple[Floats, Floats]:
        """Return when each island's group has finished sending, and when each NIC is free again.

        Args:
            ready: The time at which each island can start.
            cards_free: The time at which each NIC has finished the previous round.
            card_s: The time that a NIC needs for a volume of 1.
        """
        uses_card = self.card > 0
        by_card = (len(cards_free), -1)
        islands_per_card = len(ready) // len(cards_free)

        # A NIC starts when it is free and one of its islands is ready, and then serves one group at a time.
        first_ready = np.where(uses_card, ready, np.inf).reshape(by_card).min(axis=1)
        card_start = np.maximum(cards_free, first_ready)
        turn = np.repeat(card_start, islands_per_card) + self.ahead * card_s
        island_start = np.where(uses_card, np.maximum(ready, turn), ready)

        # A group starts when its last member can.
        group_start = np.maximum.reduceat(island_start[self.members], self.first)
        finished = group_start[self.group] + self.card * card_s

        last_finished = np.where(uses_card, finished, 0).reshape(by_card).max(axis=1)
        return finished, np.maximum(cards_free, last_finished)


@cache
def plan_rounds(n: int, per_node: int, k: int, topology: str | None) -> tuple[PlannedRound, ...]:
    """Return the rounds of a topology for n workers in islands of k, or () if there is no topology."""
    n_islands, islands_per_card = count_islands(n, per_node, k)
    if not topology:
        return ()
    if topology == ALL_TO_ALL:
        return (_plan_all_to_all(n_islands, per_node, k),)

    built = build_topology(topology, n_islands, islands_per_card)
    planned = []
    for number, round_ in enumerate(built.rounds):
        plan = _plan_general_round if built.is_general(number) else _plan_round
        planned.append(plan(round_, per_node, k))
    return tuple(planned)


def _plan_general_round(group_of_island: Round, per_node: int, k: int) -> PlannedRound:
    """Return a round in which each island waits for its neighbors. Every edge carries one copy of the model."""
    n_islands = len(group_of_island)
    islands_per_card = max(1, per_node // k)

    sizes = np.array([len(group) for group in group_of_island])
    sources = np.concatenate(group_of_island)
    targets = np.arange(n_islands).repeat(sizes)
    leaves_node = sources // islands_per_card != targets // islands_per_card
    n_leaving = np.bincount(sources[leaves_node], minlength=n_islands)
    n_staying = np.bincount(sources[~leaves_node & (sources != targets)], minlength=n_islands)

    # All edges of a node share its NIC at once. An island that spans nodes divides its edges among their NICs.
    sent = n_leaving.reshape(-1, islands_per_card).sum(axis=1) * min(1.0, per_node / k)
    inside = n_staying / k
    all_gather = (k - 1) / k * (sizes > 1)
    if k > per_node:
        sent += all_gather
    else:
        inside += all_gather

    return PlannedRound(
        members=sources,
        first=sizes.cumsum() - sizes,
        group=np.arange(n_islands),
        card=sent.repeat(islands_per_card) * (n_leaving > 0),
        ahead=np.zeros(n_islands),
        inside=inside,
        sent=sent,
    )


def _plan_all_to_all(n_islands: int, per_node: int, k: int) -> PlannedRound:
    """Return the round of streaming DiLoCo. Unlike in a ring, each island of a node sends through the NIC itself."""
    round_ = _plan_round([tuple(range(n_islands))] * n_islands, per_node, k)
    islands_per_node = per_node // k
    if islands_per_node <= 1:
        return round_

    volume = 2 * islands_per_node * (1 - islands_per_node / n_islands)
    return round_._replace(card=np.full_like(round_.card, volume), sent=np.full_like(round_.sent, volume))


def _plan_round(group_of_island: Sequence[tuple[int, ...]], per_node: int, k: int) -> PlannedRound:
    islands_per_card = max(1, per_node // k)

    groups = distinct_groups(group_of_island)
    index_by_id = {id(members): index for index, members in enumerate(groups)}
    group = np.array([index_by_id[id(members)] for members in group_of_island])

    volumes = []
    for members in groups:
        n_nodes = len({island // islands_per_card for island in members})
        volumes.append(_volumes(n_islands=len(members), n_nodes=n_nodes, per_node=per_node, k=k))
    card, inside = np.array(volumes)[group].T

    # A group's volume counts once per NIC, at the group's first island on that node.
    group_by_card = group.reshape(-1, islands_per_card)  # (n_cards, islands_per_card)
    is_same_group = group_by_card[:, None] == group_by_card[:, :, None]
    is_first_of_group = is_same_group.argmax(axis=2) == np.arange(islands_per_card)
    counted_once = card.reshape(group_by_card.shape) * is_first_of_group

    # Every NIC serves groups in the order of their index.
    is_served_earlier = group_by_card[:, None] < group_by_card[:, :, None]
    ahead = (is_served_earlier @ counted_once[:, :, None]).ravel()

    return PlannedRound(
        members=np.concatenate(groups),
        first=np.cumsum([0, *map(len, groups)])[:-1],
        group=group,
        card=card,
        ahead=ahead,
        inside=inside,
        sent=counted_once.sum(axis=1),
    )


def _volumes(*, n_islands: int, n_nodes: int, per_node: int, k: int) -> tuple[float, float]:
    """Return the volumes that a group sends through each NIC and within a node, following decent/gossip/exchange.py."""
    # Each of an island's k workers exchanges one shard, and the island then all-gathers the shards.
    all_gather = (k - 1) / k if n_islands > 1 else 0.0

    if n_nodes == 1:
        return 0.0, ring_volume(n_islands) / k + all_gather
    if k > per_node:
        return ring_volume(n_islands) * per_node / k + all_gather, 0.0

    # Two whole nodes average locally, and each worker exchanges one shard with its counterpart.
    islands_per_node = per_node // k
    is_two_whole_nodes = n_nodes == 2 and n_islands == 2 * islands_per_node
    if is_two_whole_nodes and islands_per_node > 1:
        return 1.0, ring_volume(per_node)
    return ring_volume(n_islands), all_gather


def _exposed_gradient_s(cluster: Cluster, work: Work, method: Method) -> float:
    """Return the time from the end of backward until an island has all-reduced its gradients.

    Gradients become ready at an even rate during backward. Buckets are sent in order, each as soon as it is full.
    """
    streamed_bytes = work.parameter_bytes - work.last_bytes
    bucket_ends = np.arange(FIRST_BUCKET_BYTES, streamed_bytes, method.bucket_bytes)
    boundaries = [0.0, *bucket_ends, streamed_bytes, work.parameter_bytes]
    compression = method.gradient_bytes(work) / work.parameter_bytes

    finished_s = 0.0
    for begin, end in pairwise(boundaries):
        full_s = work.backward_s * min(1.0, end / streamed_bytes)
        transfer_s = _all_reduce_s(cluster, method.island_size, (end - begin) * compression)
        finished_s = max(finished_s, full_s) + transfer_s
    return finished_s - work.backward_s


def _all_reduce_s(cluster: Cluster, n: int, n_bytes: float) -> float:
    """Return the time that n consecutive workers need to all-reduce n_bytes."""
    if n > cluster.workers_per_node:
        bandwidth = min(cluster.local_bandwidth, cluster.bandwidth, cluster.all_reduce_bandwidth)
        latency_s = cluster.latency_s
    else:
        bandwidth = cluster.local_bandwidth
        latency_s = cluster.local_latency_s

    # Large messages go around a ring, and small ones up and down a tree.
    return ring_volume(n) * n_bytes / bandwidth + 2 * np.log2(n) * latency_s


def ring_volume(n: int) -> float:
    """Return the volume on each link of a ring all-reduce by n workers (Patarasuk & Yuan 2009)."""
    return 2 * (n - 1) / n
