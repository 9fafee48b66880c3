"""The directories in which a study's runs train, and from whose checkpoints an interrupted study continues."""

import hashlib
import shutil
from contextlib import suppress
from pathlib import Path

from data.shards import list_token_files
from scripts.lab.trials import Trial, configure
lazy from decent.run.checkpoint import storage  # These import torch, which a report does not need.
lazy from decent.run.checkpoint.format import EMERGENCY_SUFFIX

N_CHECKPOINTS = 20  # per run
MIN_CHECKPOINT_INTERVAL = 100  # in steps; a shorter one would slow the small studies down
RUN_NAME = "run"


def resumes_exactly(trial: Trial) -> bool:
    """Return whether an interruption cannot change a trial's result. Other programs may not save all their state."""
    return trial.program == "train" and not trial.race


def checkpoint_interval(n_steps: int) -> int:
    return max(MIN_CHECKPOINT_INTERVAL, n_steps // N_CHECKPOINTS)


class UnfinishedRuns:
    """The runs whose results are not yet in a results file. For PLAN.jsonl, they are in PLAN.unfinished/."""

    def __init__(self, results_path: Path, config: Path) -> None:
        self._root = results_path.resolve().with_suffix(".unfinished")
        self._config = config

    def open(self, trial: Trial) -> Path:
        """Return a trial's log_dir, with those checkpoints of an earlier attempt from which it resumes exactly."""
        directory = self._directory_of(trial)
        directory.mkdir(parents=True, exist_ok=True)

        # An emergency checkpoint has one survivor's state, from which all workers would start.
        for checkpoint in storage.list_own_directories(directory / RUN_NAME / "checkpoint"):
            if checkpoint.name.endswith(EMERGENCY_SUFFIX):
                storage.remove(checkpoint)
        return directory

    def remove(self, trial: Trial) -> None:
        """Remove a trial's directory, once its result is stored."""
        shutil.rmtree(self._directory_of(trial), ignore_errors=True)

    def close(self) -> None:
        """Remove the directory of all runs, unless one is left."""
        with suppress(OSError):
            self._root.rmdir()

    def _directory_of(self, trial: Trial) -> Path:
        """Name the directory after all that decides the result, so that a changed configuration starts anew."""
        cfg = configure(self._config, trial)
        file_sizes = [(path.name, path.stat().st_size) for path in list_token_files(Path(cfg.data_dir))]
        identity = repr((tuple(trial), cfg.to_toml(), file_sizes))
        return self._root / hashlib.sha256(identity.encode()).hexdigest()[:16]
