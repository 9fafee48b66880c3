"""The memory of `decent join` between two commands: join.json, in the run directory of every machine.

Workers resume from the newest state on any disk, so that a crash of the first machine loses nothing. To go back on
purpose, its user removes checkpoints there. The file tells the two cases apart, because it names the newest checkpoint
that the disk had. Every machine learns of such a *rollback* before it next enters, however late that is, and sets its
later checkpoints and best model aside.
"""

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from loguru import logger
from pydantic import BaseModel

from decent.files import reading
from decent.files.atomic import log_write_errors, new_file
from decent.run.checkpoint.candidates import set_aside_after
from decent.run.checkpoint.storage import list_checkpoints, step_of
from decent.run.reporting import ending
from decent.run.saved_run import find_final_step
from decent.run.weights import best_model

_FILE_NAME = "join.json"


class _Record(BaseModel, frozen=True):
    step: int = 0  # of the newest checkpoint on this disk
    members: dict[str, str] = {}  # the names, by machine id, of those that last trained with the first machine
    rollbacks: dict[str, int] = {}  # the steps to which the run has gone back, by the time at which it did


class History:
    """One machine's join.json.

    Attributes:
        members: the machines with which the run last trained, as in _Record.
        rollbacks: those that this machine knows of, as in _Record.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._saved: _Record | None = None
        with suppress(ValueError):
            self._saved = _Record.model_validate_json(reading.read_if_accessible(run_dir / _FILE_NAME) or b"")

        self.members = dict(self._saved.members) if self._saved else {}
        self.rollbacks = dict(self._saved.rollbacks) if self._saved else {}

    @property
    def recorded_step(self) -> int:
        """The step of the newest checkpoint when `decent join` last ran here."""
        return self._saved.step if self._saved else 0

    def notice_rollback(self) -> None:
        """On the first machine: record a rollback if checkpoints have been removed, or if there is no file to tell."""
        step = self.newest_step()
        if self._saved and step >= self._saved.step:
            return
        if step == 0 and find_final_step(self._run_dir):  # A finished run never starts again under its name.
            return

        if self._saved:
            logger.info(f"The checkpoint of step {self._saved.step} is gone, so all machines go back to step {step}")
        if self._saved or step:  # A directory with neither has been lost, and the run continues from another copy.
            self.rollbacks[datetime.now(UTC).isoformat()] = step

    def follow_rollbacks(self, rollbacks: Mapping[str, int]) -> None:
        """On another machine: set aside what the run has abandoned in this machine's absence."""
        missed_steps = [step for time, step in rollbacks.items() if time not in self.rollbacks]
        self.rollbacks |= rollbacks  # After a takeover, the new first machine may know fewer.
        if missed_steps:
            set_aside_after(self._run_dir / "checkpoint", min(missed_steps))
            _set_aside_best_after(self._run_dir, min(missed_steps))
            self.save()

    def save(self) -> None:
        """Bring the file up to date, if the run directory exists."""
        with log_write_errors(_FILE_NAME), reading.without_retries():
            record = _Record(step=self.newest_step(), members=self.members, rollbacks=self.rollbacks)
            if record != self._saved and reading.exists(self._run_dir):
                self._saved = record
                with new_file(self._run_dir / _FILE_NAME) as file:
                    file.write(record.model_dump_json(indent=2).encode())

    def log_result(self) -> None:
        """Log which model this disk holds, for a command that ends although its workers have not said so."""
        with suppress(OSError), reading.without_retries():
            ending.log_model(self._run_dir, best_model.read_score(self._run_dir), step=self.newest_step())

    def newest_step(self) -> int:
        """Return the step of the newest checkpoint on this disk, or 0. Raises an OSError."""
        return max(map(step_of, list_checkpoints(self._run_dir / "checkpoint")), default=0)


def find_last_run(log_dir: Path) -> Path | None:
    """Return the directory of the run in which this machine has last taken part, if there is one."""
    with suppress(OSError, ValueError):
        return max(log_dir.glob(f"*/{_FILE_NAME}"), key=lambda path: path.stat().st_mtime).parent
    return None


def _set_aside_best_after(run_dir: Path, step: int) -> None:
    """Rename the best model if it is from after a step to which the run has gone back."""
    score = best_model.read_score(run_dir)
    if score and score.step > step:
        best_model.set_aside(run_dir / best_model.FILE_NAME, score.step, f"the run has gone back to step {step}")
