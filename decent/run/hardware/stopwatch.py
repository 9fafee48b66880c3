"""Timing stretches of a device's work without waiting for it."""

import math
from collections import deque
from typing import NamedTuple

import torch

from decent.transport.background import Instant


class Laps(NamedTuple):
    n_laps: int = 0
    total_s: float = 0.0

    @property
    def mean_s(self) -> float:
        return self.total_s / self.n_laps if self.n_laps else math.nan


class Stopwatch:
    """Adds up the time between start() and stop(). On a GPU that is the GPU's time, which is known a little later."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._started: Instant | None = None
        self._unfinished: deque[tuple[Instant, Instant]] = deque()
        self._finished = Laps()

    def start(self) -> None:
        self._started = Instant(self._device)

    def stop(self, at: Instant | None = None) -> None:
        """End a lap now, or at an earlier instant. A watch that was never started has no laps."""
        if self._started is None:
            return
        self._unfinished.append((self._started, at or Instant(self._device)))
        self._collect()

    def take(self) -> Laps:
        """Return the laps that the device has finished since the last call."""
        self._collect()
        laps = self._finished
        self._finished = Laps()
        return laps

    def _collect(self) -> None:
        while self._unfinished and self._unfinished[0][1].is_reached:
            started, stopped = self._unfinished.popleft()
            n_laps, total_s = self._finished
            self._finished = Laps(n_laps + 1, total_s + stopped.seconds_since(started))
