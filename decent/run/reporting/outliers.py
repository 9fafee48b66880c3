"""Noticing a worker that stands out: by its training loss, as with a faulty GPU, or by keeping the others waiting.

Each rank sums up its own steps, and an evaluation's all-gather carries the summaries. So no step communicates or waits
for the GPU because of this.

    loss   All workers draw from the same data, so their mean losses differ only by the noise of their batches.
    wait   All workers take the same time per step, so the one that computes longest waits least.
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median, median_high
from typing import NamedTuple

from loguru import logger

from decent.ranks.networking.store import name_ranks
from decent.run.interfaces import Dataset
from decent.run.reporting.divergence import ExplosionAlarm
from decent.run.reporting.metrics import Metrics

MIN_STEPS = 20  # Shorter intervals between evaluations are joined until they have this many steps.
STARTUP_STEPS = 5  # In these, the others wait for any node that compiles longer.

# A worker's loss stands out if it exceeds the others' median by all of these.
MIN_LOSS_EXCESS = 0.2  # in nats
NOISE_FACTOR = 6  # times the standard error of a mean loss
SPREAD_FACTOR = 10  # times the others' median deviation, which is large if the run itself is unstable

MIN_WAIT_GAP = 0.2  # as a fraction of the time; all workers of all other nodes must wait this much more


class Summary(NamedTuple):
    """One worker's steps since the last comparison. NaN means that a figure is unknown, or not comparable."""

    loss: float
    loss_error: float  # the standard error of that mean
    wait_fraction: float


class _Interval(NamedTuple):
    steps: range
    loss: float
    wait_fraction: float


def find_high_losses(workers: Sequence[Summary]) -> dict[int, float]:
    """Return the ranks whose loss lies far above the others', each with the others' median."""
    if not all(math.isfinite(worker.loss) and math.isfinite(worker.loss_error) for worker in workers):
        return {}

    lowest_loss = min(worker.loss for worker in workers)
    usual_error = median_high(worker.loss_error for worker in workers)

    outliers = {}
    for rank, worker in enumerate(workers):
        if worker.loss <= lowest_loss + MIN_LOSS_EXCESS:
            continue

        other_losses = [other.loss for other_rank, other in enumerate(workers) if other_rank != rank]
        usual_loss = median_high(other_losses)
        spread = median(abs(loss - usual_loss) for loss in other_losses)
        error = max(worker.loss_error, usual_error)  # A few hard batches raise a worker's error along with its mean.
        if worker.loss - usual_loss > max(MIN_LOSS_EXCESS, NOISE_FACTOR * error, SPREAD_FACTOR * spread):
            outliers[rank] = usual_loss
    return outliers


def find_slow_ranks(wait_fractions: Sequence[float], machine_names: Sequence[str]) -> list[int]:
    """Return the ranks for which all other nodes wait. They are on one node."""
    if len(set(machine_names)) == 1 or not all(map(math.isfinite, wait_fractions)):
        return []

    slowest_node = machine_names[wait_fractions.index(min(wait_fractions))]
    least_elsewhere = _least_wait_elsewhere(wait_fractions, machine_names, node=slowest_node)
    return [rank for rank, wait in enumerate(wait_fractions) if wait < least_elsewhere - MIN_WAIT_GAP]


def estimate_noise(losses: Sequence[float]) -> float:
    """Return the standard deviation of one step's loss, or NaN. Differences between neighbors leave out the trend."""
    squares = [(later - earlier) ** 2 for earlier, later in pairwise(filter(math.isfinite, losses))]
    return math.sqrt(fmean(squares) / 2) if squares else math.nan


def is_plain_token_dataset(dataset: Dataset | None) -> bool:
    """Return whether a dataset is known to give all workers the same kind of data. A subclass may not."""
    dataset_class = type(dataset)
    return (dataset_class.__module__, dataset_class.__name__) == ("data.loader", "TokenDataset")


class OutlierWatch:
    """Compares workers with equal batch sizes, and names each at most once for its loss and once for its speed.

    Args:
        first_step: where this process has started. Earlier steps may have run on other nodes, and do not count.
        has_common_data: whether this rank trains on the same kind of data as the others.
    """

    def __init__(
        self, machine_names: Sequence[str], alarm: ExplosionAlarm, *, first_step: int, has_common_data: bool
    ) -> None:
        self._machine_names = machine_names
        self._alarm = alarm
        self._first_step = first_step
        self._has_common_data = has_common_data
        self._intervals: list[_Interval] = []
        self._named_for_loss: set[int] = set()
        self._named_for_speed: set[int] = set()

    def add(self, record: Metrics, n_steps: int) -> None:
        """Add this rank's record of an evaluation, which covers the last n_steps."""
        last_step = int(record["step"])
        previous_step = last_step - n_steps
        if previous_step < self._first_step or not n_steps:
            return

        uses_the_dataset = record["data_wait_ms"] > 0  # An edited loop may draw batches of its own.
        loss = record.get("loss", math.nan) if self._has_common_data and uses_the_dataset else math.nan

        includes_startup = previous_step < self._first_step + STARTUP_STEPS
        wait_fraction = math.nan if includes_startup else record["network_wait_fraction"]
        self._intervals.append(_Interval(range(previous_step + 1, last_step + 1), loss, wait_fraction))

    def summarize(self) -> Summary | None:
        """Return what to send to the other ranks, or None on all ranks if there are too few steps to compare."""
        weights = [len(interval.steps) for interval in self._intervals]
        if sum(weights) < MIN_STEPS:
            return None

        return Summary(
            loss=fmean([interval.loss for interval in self._intervals], weights),
            loss_error=estimate_noise(self._alarm.watch.losses) / math.sqrt(sum(weights)),
            wait_fraction=fmean([interval.wait_fraction for interval in self._intervals], weights),
        )

    def compare(self, workers: Sequence[Summary]) -> None:
        """Log the workers that stand out among all ranks' summaries, and begin the next comparison."""
        period = f"steps {self._intervals[0].steps[0]} to {self._intervals[-1].steps[-1]}"
        self._intervals.clear()

        self._warn_of_high_losses(workers, period)
        self._log_slow_ranks([worker.wait_fraction for worker in workers], period)

    def _warn_of_high_losses(self, workers: Sequence[Summary], period: str) -> None:
        for rank, usual_loss in find_high_losses(workers).items():
            if rank in self._named_for_loss:
                continue

            self._named_for_loss.add(rank)
            logger.warning(
                f"Rank {rank} on {self._machine_names[rank]} had a training loss of {workers[rank].loss:.3f} in "
                f"{period}, and the other workers about {usual_loss:.3f}. "
                "Its GPU may be faulty: go back to an earlier checkpoint without it "
                "(docs/troubleshooting.md#faulty-nodes)"
            )

    def _log_slow_ranks(self, wait_fractions: Sequence[float], period: str) -> None:
        names = self._machine_names
        ranks = [rank for rank in find_slow_ranks(wait_fractions, names) if rank not in self._named_for_speed]
        if not ranks:
            return

        self._named_for_speed.update(ranks)
        node = names[ranks[0]]
        wait_there = max(wait_fractions[rank] for rank in ranks)
        wait_elsewhere = _least_wait_elsewhere(wait_fractions, names, node=node)
        logger.info(
            f"The other nodes wait for {name_ranks(ranks)} on {node}: in {period}, the network wait was "
            f"{wait_there:.0%} there, and at least {wait_elsewhere:.0%} on the other nodes "
            "(docs/troubleshooting.md#slow-steps)"
        )


def _least_wait_elsewhere(wait_fractions: Sequence[float], machine_names: Sequence[str], *, node: str) -> float:
    return min(wait for wait, name in zip(wait_fractions, machine_names, strict=True) if name != node)
