"""The progress lines of the log, with their estimate of the time left."""

import math
from collections.abc import Sequence
from datetime import timedelta

from tqdm import tqdm

from decent.ranks.world import World
from decent.run import Config
from decent.run.hardware.device import read_peak_memory
from decent.run.reporting.clock import Reading
from decent.run.reporting.metrics import Metrics, finite_mean, format_metrics

RECENT_STEPS = 20  # A progress line gives the mean loss of at most this many steps.
_MAX_ETA_S = 1e13  # timedelta overflows not far above this.


class TimeLeft:
    """What a process has learned about the time of its coming steps and pauses.

    Attributes:
        after_startup: the clock's reading once the steps have their usual speed.
        evaluation_s: the expected pause of an evaluation.
        other_pauses_s: all pauses of this process that were no evaluations, such as those for checkpoints.
    """

    def __init__(self, cfg: Config) -> None:
        self._cfg = cfg
        self.after_startup: Reading | None = None
        self.evaluation_s = 0.0
        self.other_pauses_s = 0.0

    def estimate_s(self, start: Reading, now: Reading, interval: Reading) -> float:
        """Return the time until the last step is done, including the pauses.

        Args:
            start: the reading with which this process began.
            interval: the steps since the last progress line.
        """
        n_steps = self._cfg.train.n_steps
        eval_interval = self._cfg.log.eval_interval
        n_evaluations = (n_steps - 1) // eval_interval - (now.step - 1) // eval_interval  # This step's is to come.

        # A resumed run may save after its first few steps, which says nothing about how often it does.
        shortest_interval = min(eval_interval, self._cfg.log.checkpoint_interval or eval_interval)
        pause_per_step_s = self.other_pauses_s / max(now.step - start.step, shortest_interval)

        step_s = self._expected_step_s(start, now, interval) + pause_per_step_s
        return (n_steps - now.step) * step_s + n_evaluations * self.evaluation_s

    def _expected_step_s(self, start: Reading, now: Reading, interval: Reading) -> float:
        """Return the time of the coming steps: that of this line's steps, as far as they followed the startup."""
        settled = now.minus(self.after_startup or now)
        if settled.step:
            return settled.step_s if settled.step < interval.step else interval.step_s

        is_resumed = start.step > 0 and start.train_time_s > 0
        return start.train_time_s / start.step if is_resumed else interval.step_s


def format_progress_line(
    world: World,
    cfg: Config,
    *,
    step: int,
    lr: float,
    means: Metrics,
    losses: Sequence[float],
    interval: Reading,
    time_left_s: float,
) -> str:
    """Return the line after a step. `losses` end here, and the other figures cover the steps since the last line."""
    time_left = timedelta(seconds=round(min(time_left_s, _MAX_ETA_S)))

    # Early in a run, the mean since the last line would be far above the loss that the model has now.
    recent_losses = losses[-min(interval.step, RECENT_STEPS) :]
    means = {**means, "loss": finite_mean(recent_losses)}

    # Between two pauses, the count of tokens only estimates the other ranks' extra batches.
    tokens_per_step = max(interval.tokens / interval.step, cfg.train.tokens_per_step)

    fields = [
        format_metrics(means),
        f"lr {lr:.2g}",
        f"{tokens_per_step / interval.step_s:,.0f} tokens/s, {1e3 * interval.step_s:,.0f} ms/step",
    ]
    if world.world_size > 1 and not math.isnan(interval.sent_bytes_per_step):
        fields.append(f"sent {tqdm.format_sizeof(interval.sent_bytes_per_step, 'B')}/step")
    if world.world_size > 1 and not math.isnan(interval.network_wait_fraction):
        fields.append(f"network wait {interval.network_wait_fraction:.0%}")
    fields.append(f"ETA {time_left} to step {cfg.train.n_steps}")
    if peak := read_peak_memory(world.device):
        fields.append(f"peak GPU memory {peak.tensors_gb:.1f} GB ({peak.reserved_gb:.1f} reserved)")

    return f"Trained to step {step}: {' | '.join(fields)}"  # Users parse the beginning.
