"""Choosing gossip_every = "auto": the smallest number of fragments whose exchange fully overlaps with compute."""

import statistics
import time
from collections.abc import Callable

import numpy as np
from loguru import logger

from decent.exchange import Exchange
from decent.ranks.world import World

MAX_FRAGMENTS = 2**10
BANDWIDTH_BOUND_S = 0.2  # Beyond this duration, an exchange is assumed to take time in proportion to its size.
SAFETY_MARGIN = 0.1  # the fraction of the compute time that stays unused, since steps vary
REPEATS = 2

Times = list[tuple[float, float]]  # increasing fractions of the parameters, each with the seconds to exchange it


class Pace:
    """Times exchanges of growing fragments when it is created, and later one step's compute. All of it is collective.

    Create it while all ranks hold the same parameters. The exchanges' results are discarded.
    """

    def __init__(self, exchange: Exchange, period: int) -> None:
        self._world = World.from_env()
        self.began_s: float | None = None
        self._times: Times = []

        n_fragments = MAX_FRAGMENTS
        while n_fragments >= 1:
            seconds = self._time_slowest_round(exchange, period, n_fragments)
            self._times.append((1 / n_fragments, seconds))
            if seconds > BANDWIDTH_BOUND_S:
                break
            n_fragments //= 2

    @property
    def is_timing(self) -> bool:
        return self.began_s is not None

    def begin(self) -> None:
        """Start the clock, right before a forward pass."""
        self._world.synchronize()
        self.began_s = time.perf_counter()

    def cancel(self) -> None:
        self.began_s = None

    def choose(self, share_of: Callable[[int], float]) -> int:
        """Stop the clock, and return gossip_every. share_of(k) is the fraction of the model that a step sends."""
        compute_s = statistics.mean(self._world.all_gather(self._stop()))
        gossip_every = smallest_every(self._times, compute_s, share_of)

        if self._world.rank == 0:
            fraction, seconds = self._times[-1]
            logger.info(
                f'gossip_every = "auto" chose {gossip_every}: exchanging all parameters would take '
                f"{1e3 * seconds / fraction:,.0f} ms, and forward and backward take {1e3 * compute_s:,.0f} ms"
            )
        return gossip_every

    def _stop(self) -> float:
        """Stop the clock, and return the seconds since begin()."""
        assert self.began_s is not None
        self._world.synchronize()
        elapsed_s = time.perf_counter() - self.began_s
        self.began_s = None
        return elapsed_s

    def _time_slowest_round(self, exchange: Exchange, period: int, n_fragments: int) -> float:
        local_times_s = []
        for round_ in [*range(period)] * REPEATS:
            self._world.barrier()
            self.begin()
            exchange.start(round_ * n_fragments, n_fragments)
            exchange.drop()
            local_times_s.append(self._stop())

        # A round lasts until its slowest rank is done. Of the repeats, the fastest is the least disturbed.
        times_s = np.reshape(self._world.all_gather(local_times_s), (-1, REPEATS, period))
        round_times_s = times_s.max(axis=0).min(axis=0)
        return float(round_times_s.max())


def smallest_every(times: Times, compute_s: float, share_of: Callable[[int], float]) -> int:
    """Return the smallest k for which exchanging the fraction share_of(k) takes no longer than compute_s."""
    fractions, seconds = np.transpose(times)
    budget_s = max((1 - SAFETY_MARGIN) * compute_s, 1.1 * seconds[0])  # Latency alone may exceed the compute time.

    def exchange_s(fraction: float) -> float:
        extrapolation = max(1.0, fraction / fractions[-1])
        return float(np.interp(fraction, fractions, seconds)) * extrapolation

    for k in range(1, MAX_FRAGMENTS):
        if exchange_s(share_of(k)) <= budget_s:
            return k
    return MAX_FRAGMENTS
