"""Measuring the round trip and the bandwidth between nodes, once, with plain bytes.

The nodes form pairs in rounds, as in a tournament. The pairs of a round send at the same time and in both directions,
so they share a VPN's hub much as they will in training. Each node sends two messages, and its peer times the second:

    small messages   | first half, in which TCP speeds up | second half |
    the round trip                                         the bandwidth

A small model gets short messages. If they end before TCP has filled a long link, the result is only a lower bound.
"""

import os
import statistics
import time
from collections.abc import Collection, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from decent.ranks.connection import Connection
from decent.ranks.groups import CPU, ensure_cpu_group
from decent.ranks.waiting import as_network_error, run_interruptibly
from decent.ranks.world import World

_MAX_ROUNDS = 8  # With more nodes than this, not every pair is measured.
_N_PINGS = 3  # The first one also waits for the peer. The fastest counts.

# All rounds together send one bit per parameter, within these limits for each pair.
_MIN_BYTES = 2**18
_MAX_BYTES = 2**22

# After a lost packet, both halves may be delivered at once. The second counts as at least this fraction of the time.
_MIN_SECOND_HALF = 1 / 8

# While TCP doubles its speed in every round trip, the second half takes fewer round trips than this, on any link.
_MIN_ROUND_TRIPS = 2.5

MeasuredPair = tuple[str, str, Connection]  # the ids of two machines, and the connection between them


def measure_connections(
    world: World, ranks: Sequence[int], n_parameters: int, known_ranks: Collection[int] = ()
) -> dict[tuple[int, int], Connection]:
    """Return the connections between these ranks, by (lower rank, higher rank). A collective of all ranks.

    Args:
        known_ranks: those among them whose connections with each other are left out.
    """
    peers = [peer for peer in _list_peers(world.rank, ranks) if not {world.rank, peer}.issubset(known_ranks)]
    n_bytes = min(max(n_parameters // 8 // len(ranks), _MIN_BYTES), _MAX_BYTES)

    # Small messages would queue behind other pairs' large ones, so all round trips come first.
    round_trips_s = {peer: run_interruptibly(partial(_time_round_trip, peer), CPU) for peer in peers}
    world.barrier()

    incoming = {}
    for peer, round_trip_s in round_trips_s.items():
        half_s = run_interruptibly(partial(_time_second_half, peer, n_bytes), CPU)
        is_lower_bound = half_s < _MIN_ROUND_TRIPS * round_trip_s
        incoming[peer] = Connection(n_bytes / 2 / half_s, round_trip_s, is_lower_bound)

    seen_by = world.all_gather(incoming)
    return {
        (rank, peer): worst_of([seen_by[rank][peer], seen_by[peer][rank]])
        for rank in ranks
        for peer in seen_by[rank]
        if rank < peer
    }


def worst_of(connections: Sequence[Connection]) -> Connection:
    """Return the lowest bandwidth together with the longest round trip."""
    thinnest = min(connections, key=lambda connection: connection.bytes_per_s)
    return thinnest._replace(round_trip_s=max(connection.round_trip_s for connection in connections))


def link_of(id_: str, measured: Sequence[MeasuredPair]) -> Connection | None:
    """Return a machine's median round trip, and its bandwidth to its fastest peer, which limits it the least."""
    connections = [connection for a, b, connection in measured if id_ in (a, b)]
    if not connections:
        return None
    fastest = max(connections, key=lambda connection: connection.bytes_per_s)
    return fastest._replace(round_trip_s=statistics.median(connection.round_trip_s for connection in connections))


def _list_peers(rank: int, ranks: Sequence[int]) -> list[int]:
    """Return a rank's peers in the order of the rounds. Round r pairs the positions i and j with i + j = r (mod n)."""
    if rank not in ranks:
        return []

    position = ranks.index(rank)
    peers = [ranks[(round_ - position) % len(ranks)] for round_ in range(min(len(ranks), _MAX_ROUNDS))]
    return [peer for peer in peers if peer != rank]


def _time_round_trip(peer: int) -> float:
    """Time swaps of one byte. gloo sends it once the peer has announced room for it, so a swap is a round trip."""
    return min(_swap(peer, [_random_bytes(1)])[0] for _ in range(_N_PINGS))


def _time_second_half(peer: int, n_bytes: int) -> float:
    """Swap n_bytes with a peer, and return the seconds in which the second half of its bytes arrives."""
    halves = [_random_bytes(n_bytes // 2) for _ in range(2)]
    _swap(peer, [_random_bytes(1)])  # The peer may still be in its previous round.

    first_s, second_s = _swap(peer, halves)
    return max(second_s - first_s, _MIN_SECOND_HALF * second_s)


def _swap(peer: int, messages: list[Tensor]) -> list[float]:
    """Send messages to a peer, which sends the same sizes. Return the seconds until each of its messages is here."""
    group = ensure_cpu_group() or dist.group.WORLD
    assert group is not None
    rooms = [torch.empty_like(message) for message in messages]

    with as_network_error():
        start_s = time.perf_counter()
        receives = [group.recv([room], peer, 0) for room in rooms]
        sends = [group.send([message], peer, 0) for message in messages]

        arrivals_s = []
        for receive in receives:
            receive.wait()
            arrivals_s.append(time.perf_counter() - start_s)
        for send in sends:
            send.wait()
    return arrivals_s


def _random_bytes(n: int) -> Tensor:
    """Return a message that a tunnel cannot compress."""
    return torch.frombuffer(bytearray(os.urandom(n)), dtype=torch.uint8)
