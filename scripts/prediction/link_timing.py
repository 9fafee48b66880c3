"""Measures a cluster's links the way training uses them: with all workers sending at the same time.

Every function here is a collective, and expects the same number of workers on each node.
"""

import math
import time
from collections.abc import Callable
from functools import partial
from statistics import fmean, median
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist  # noqa: TID251

from decent import World
from decent.allreduce_dp import BUCKET_MB
from decent.gossip.exchange import Exchange
from decent.topology import build_topology, can_alternate
from scripts.common.runtime_model import Floats, plan_rounds, ring_volume

# A measurement should take about this long, so on a slow link it sends only a part of the model.
LENGTH_S = 1.0

# A first all-reduce of this many elements shows how many fit into LENGTH_S.
PROBE_NUMEL = 2**18

# Latency is measured with this many one-element all-reduces in a row.
N_MESSAGES = 20

# The connections of a topology must be established within this time.
TIMEOUT_S = 60


class Measurement(NamedTuple):
    """The time and the traffic of one communication pattern."""

    name: str
    times_s: Floats  # The time until each node's last worker finished, (n_nodes,).
    sent_bytes: Floats  # The traffic through each node's NIC, (n_nodes,).

    @property
    def rates(self) -> Floats:
        """Bytes per second through each NIC, 0 for one that was not used."""
        return self.sent_bytes / self.times_s


def measure_links(world: World, parameter_bytes: int) -> tuple[dict[str, float], list[Measurement]]:
    """Return the fields of a Cluster for the links that this cluster has, and all individual measurements."""
    n = world.world_size
    n_local = world.local_world_size
    links: dict[str, float] = {}
    measurements: list[Measurement] = []

    if n_local > 1:
        node_group, _ = dist.new_subgroups(n_local)
        assert isinstance(node_group, dist.ProcessGroup)
        all_reduce, rate, latency_s = measure_all_reduce(world, node_group, parameter_bytes)
        links |= {"local_bandwidth": rate, "local_latency_s": latency_s}
        measurements.append(all_reduce)

    if n > n_local:
        all_reduce, rate, latency_s = measure_all_reduce(world, None, parameter_bytes)

        # A NIC may have to serve all workers of its node. The size must also divide into shards.
        message_bytes = min(parameter_bytes, rate * LENGTH_S / n_local)
        numel = n * max(1, round(message_bytes / 4 / n))
        topologies = ["exp", "ring"]
        if can_alternate(n, n_local):
            topologies.append("alternating-exp-ring")
        rounds = [round_ for name in topologies for round_ in measure_rounds(world, name, numel)]

        # A worker waits only for its own group, so it is times that average, not rates.
        bandwidth = 1 / fmean(1 / nic_rate for round_ in rounds for nic_rate in round_.rates if nic_rate)
        links |= {"bandwidth": bandwidth, "latency_s": latency_s, "all_reduce_bandwidth": rate}
        measurements += [all_reduce, *rounds]

    return links, measurements


def measure_all_reduce(
    world: World, group: dist.ProcessGroup | None, parameter_bytes: int
) -> tuple[Measurement, float, float]:
    """Time an all-reduce in DDP's buckets. Return the measurement, the bytes per second per link, and the latency."""
    n = dist.get_world_size(group)
    bucket_mb = BUCKET_MB[dist.get_backend()] or 25

    def time_all_reduce(numel: int, bucket_numel: int = bucket_mb * 2**20 // 4) -> Floats:
        buckets = torch.zeros(numel, device=world.device).split(bucket_numel)
        return time_nodes(world, lambda: [dist.all_reduce(bucket, group=group) for bucket in buckets])

    # A small all-reduce goes up and down a tree, which takes 2 log2(n) hops.
    latency_s = time_all_reduce(N_MESSAGES, bucket_numel=1).mean() / N_MESSAGES / (2 * math.log2(n))

    probe_s = time_all_reduce(PROBE_NUMEL).max()
    numel = min(parameter_bytes // 4, int(PROBE_NUMEL * LENGTH_S / probe_s))
    times_s = time_all_reduce(numel)
    link_bytes = 4 * numel * ring_volume(n)

    if n > world.local_world_size:
        measurement = Measurement("all-reduce across nodes", times_s, np.full_like(times_s, link_bytes))
    else:
        measurement = Measurement("all-reduce within each node", times_s, np.zeros_like(times_s))
    return measurement, link_bytes / times_s.mean(), latency_s


def measure_rounds(world: World, name: str, numel: int) -> list[Measurement]:
    """Time each round of a topology, with every worker exchanging `numel` elements."""
    topology = build_topology(name, world.world_size, world.local_world_size)
    exchange = Exchange(topology, [torch.zeros(numel, device=world.device)], timeout_s=TIMEOUT_S)
    world.run_with_timeout(lambda: [exchange.connect(step) for step in range(topology.period)], TIMEOUT_S)

    def run_round(step: int) -> None:
        exchange.start(step)
        exchange.finish_()

    measurements = []
    for step, planned in enumerate(plan_rounds(world.world_size, world.local_world_size, 1, name)):
        times_s = time_nodes(world, partial(run_round, step))
        measurements.append(
            Measurement(f"{name}, round {step + 1} of {topology.period}", times_s, 4 * numel * planned.sent)
        )
    return measurements


def time_nodes(world: World, call: Callable[[], object]) -> Floats:
    """Run `call` three times on all workers at once. Return the median time of each node's slowest worker."""
    times_s = []
    for _ in range(3):
        dist.barrier()
        world.synchronize()
        start_s = time.perf_counter()
        call()
        world.synchronize()
        times_s.append(time.perf_counter() - start_s)

    by_node = np.reshape(world.all_gather(median(times_s)), (-1, world.local_world_size))
    return by_node.max(axis=1)
