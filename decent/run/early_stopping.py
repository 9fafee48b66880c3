"""Ending a run by its losses: it fails at a NaN, and finishes after train.patience evaluations without improvement.

Early stopping needs nothing in a checkpoint: best_model.pth has the best score, and metrics.jsonl the later ones.
"""

import math
from dataclasses import dataclass, field

from torch.amp import GradScaler

from decent.errors import NonFiniteLoss
from decent.files.atomic import WRITER, flush
from decent.run.reporting import advice
from decent.run.reporting.run_log import RunLog
from decent.run.weights.best_model import Score

MIN_LOSS_SCALE = 1  # With a lower scale, most gradients underflow, and the scaler needs 2,000 steps to double it.
_INITIAL_LOSS_SCALE = 2.0**16  # GradScaler's default
_COLLAPSE_RATIO = 16  # A sound run halves its scale once or twice before the scaler doubles it again.
_FIRST_LEVEL_STEPS = 30  # The first scale that holds for this many steps is the run's level.
_LOWER_LEVEL_STEPS = 200  # A later one must hold for longer, because a collapse may pause.


@dataclass
class EarlyStopping:
    """Follows a run's evaluations. All ranks record the same losses, and so decide alike."""

    patience: int | None  # None means that the run never stops early.
    best: Score | None = None
    evaluated_steps: set[int] = field(default_factory=set)

    def record(self, step: int, val_loss: float) -> None:
        self.evaluated_steps.add(step)
        lowest_loss = math.inf if self.best is None else self.best.val_loss
        if val_loss < lowest_loss:  # False for NaN
            self.best = Score(step, val_loss)

    def is_exhausted(self, step: int) -> bool:
        """Return whether the evaluation after this step ends the run, unless it has found, or finds, a lower loss."""
        if self.patience is None or self.best is None:
            return False
        n_later = sum(evaluated > self.best.step for evaluated in self.evaluated_steps | {step})
        return n_later >= self.patience


class LossScaleWatch:
    """Fails a float16 run whose gradients stay NaN. The scaler would skip all updates, and halve its scale forever.

    While the scale is falling, or is far below the level at which it last grew or settled, checkpoints do not count as
    sound. So they displace no earlier ones, and no advice names them. Until a process has seen such a level, it assumes
    at least the initial scale.
    """

    def __init__(self, log: RunLog, scaler: GradScaler, first_step: int) -> None:
        self._log = log
        self._scaler = scaler
        self._scale = scaler.get_scale()  # at the last check
        self._sound_scale = max(self._scale, _INITIAL_LOSS_SCALE)
        self._steps_to_settle = _FIRST_LEVEL_STEPS
        self._checked_step = first_step
        self._last_update = first_step  # a step that has updated the parameters, and may have been the last to do so

    def check(self, step: int) -> None:
        """Raise NonFiniteLoss if the scale has collapsed, unless train.stop_on_nan is false. This waits for the GPU."""
        n_steps = step - self._checked_step
        if n_steps == 0:
            return

        scale = self._scaler.get_scale()
        n_steady_steps = self._scaler.state_dict().get("_growth_tracker", 0)  # This count continues after a resume.
        if scale > self._scale or n_steady_steps >= self._steps_to_settle:
            self._sound_scale = scale
            self._steps_to_settle = _LOWER_LEVEL_STEPS

        is_falling = scale < self._scale
        is_far_below_level = scale <= self._sound_scale / _COLLAPSE_RATIO
        self._log.alarm.scale_is_collapsing = is_falling or is_far_below_level

        n_skipped = round(math.log2(self._scale / scale)) if scale else n_steps  # Each skip halves the scale.
        if n_skipped < n_steps:
            self._last_update = step - max(0, n_skipped)
        self._scale = scale
        self._checked_step = step

        if scale < MIN_LOSS_SCALE and self._log.cfg.train.stop_on_nan:
            explanation = explain_divergence(self._log, last_step=self._last_update - 1)  # That update may be fatal.
            raise NonFiniteLoss(f"the gradient is NaN or infinite at every loss scale up to step {step}, {explanation}")


def require_finite(log: RunLog, loss: float, step: int) -> None:
    """Raise NonFiniteLoss if the loss is NaN or infinite, unless train.stop_on_nan is false."""
    if log.cfg.train.stop_on_nan and not math.isfinite(loss):
        advises_resume = log.alarm.advises_resume and not log.alarm.has_announced_nan(step)
        explanation = explain_divergence(log, last_step=step - 1, advises_resume=advises_resume)
        raise NonFiniteLoss(f"the loss is {loss} at step {step}, {explanation}")


def explain_divergence(log: RunLog, *, last_step: int, advises_resume: bool = False) -> str:
    """Return the end of the message with which a diverged run fails. No checkpoint after last_step is sound.

    Args:
        advises_resume: whether the first advice is to resume the run unchanged, provided that it has a checkpoint.
    """
    cfg = log.cfg

    # The newest checkpoint may be unfinished. Give up well before the other ranks would take this one for hanging.
    flush(WRITER, timeout_s=cfg.train.timeout_s / 4)
    checkpoint = log.alarm.find_way_back(last_step)

    overrides = [*advice.from_checkpoint(cfg, checkpoint), *advice.with_lower_rate(cfg)]
    command = advice.new_run(log.run_dir, *overrides, suffix="-lower-lr")
    if not checkpoint:
        return (
            "so training stops, and it has no sound checkpoint. A longer warmup or train.amp=false may help. "
            f"To try a lower learning rate in a new run, {command}"
        )
    if advises_resume:
        return (
            "so training stops. The loss had not risen, so the hardware may be at fault. "
            f"First resume this run unchanged: {advice.same_run(log.run_dir)} (on other nodes, if possible). "
            "If the NaN returns, try another train.amp (docs/runs.md#loss-spikes), or "
            f"continue from the newest sound checkpoint with a lower learning rate: {command}"
        )
    return (
        "so training stops. Another train.amp may help (docs/runs.md#loss-spikes). "
        f"To continue from the newest sound checkpoint with a lower learning rate, {command}"
    )
