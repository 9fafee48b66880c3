"""Early stopping: a run finishes once its validation loss has not fallen for train.patience evaluations.

It needs nothing in a checkpoint: best_model.pth has the best score, and metrics.jsonl the later evaluations.
"""

import math
from dataclasses import dataclass, field

from decent.run.checkpoint.best_model import Score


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
