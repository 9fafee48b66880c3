"""Noticing a slow divergence, in which the training and validation losses creep up together.

Evaluations always score the same sequences, so they show a far smaller rise than the losses of the steps can. A rise of
the validation loss alone is overfitting, and one that follows a higher learning rate is to be expected. So the
lowest losses are forgotten when the rate or the step scale rises, or when the data or the evaluation's size changes.
"""

import math
from dataclasses import dataclass

CLEAR_RISE = 0.05  # in nats. The losses of neighboring evaluations differ by less unless something is wrong.
CONFIRMING_EVALUATIONS = 3  # A rise is confirmed once it has lasted for this many in a row.
SETTLING_STEPS = 50  # After the learning rate has risen, the losses get this long to find their new level.


@dataclass
class RiseWatch:
    """Follows a run's comparable evaluations. Checkpoints store these fields."""

    next_step: int = 0  # Evaluations of earlier steps are ignored.
    scored: str = "mean"  # which model the last evaluation has scored
    lowest_train_loss: float = math.inf
    lowest_val_loss: float = math.inf
    last_sound_step: int = 0  # of the last evaluation that was not elevated
    first_elevated_step: int = 0  # of the one after it
    n_elevated: int = 0  # evaluations in a row
    is_confirmed: bool = False  # It stays set until the training loss reaches a new low.

    @property
    def is_elevated(self) -> bool:
        return self.n_elevated > 0

    def add(self, step: int, *, train_loss: float, val_loss: float, scored: str = "mean") -> None:
        """Record an evaluation."""
        if step < self.next_step:
            return
        self.next_step = step + 1

        scores_a_noisier_model = scored not in (self.scored, "mean")
        if scores_a_noisier_model:
            self._forget_lowest()
        self.scored = scored

        rise = min(train_loss - self.lowest_train_loss, val_loss - self.lowest_val_loss)
        if rise > CLEAR_RISE or math.isnan(rise):
            if not self.is_elevated:
                self.first_elevated_step = step
            self.n_elevated += 1
        else:
            self.n_elevated = 0
            self.last_sound_step = step

        if self.n_elevated >= CONFIRMING_EVALUATIONS:
            self.is_confirmed = True
        elif train_loss < self.lowest_train_loss:
            self.is_confirmed = False

        self.lowest_train_loss = min(self.lowest_train_loss, train_loss)
        self.lowest_val_loss = min(self.lowest_val_loss, val_loss)

    def note_higher_rate(self, step: int) -> None:
        """Expect a new level after this step, which belongs to a warmup or begins a stretched schedule."""
        self.next_step = step + SETTLING_STEPS
        self._forget_lowest()

    def _forget_lowest(self) -> None:
        if not self.is_elevated:  # Otherwise a rise that has begun earlier would become the normal level.
            self.lowest_train_loss = math.inf
            self.lowest_val_loss = math.inf
