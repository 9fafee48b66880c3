"""Early stopping: a run finishes once its validation loss has not fallen for train.patience evaluations.

Its only state is the score of the best model, which that file holds. So it needs nothing in a checkpoint.
"""

import math
from dataclasses import dataclass

from decent.run.checkpoint.best_model import Score


@dataclass
class EarlyStopping:
    """Follows a run's evaluations. All ranks record the same losses, and so decide alike."""

    patience: int | None  # None means that the run never stops early.
    eval_interval: int
    best: Score | None = None

    def record(self, step: int, val_loss: float) -> None:
        lowest_loss = math.inf if self.best is None else self.best.val_loss
        if val_loss < lowest_loss:  # False for NaN
            self.best = Score(step, val_loss)

    def is_exhausted(self, step: int) -> bool:
        """Return whether the evaluation after this step ends the run, unless it has found, or finds, a lower loss."""
        if self.patience is None or self.best is None:
            return False
        n_evaluations = step // self.eval_interval - self.best.step // self.eval_interval
        return n_evaluations >= self.patience
