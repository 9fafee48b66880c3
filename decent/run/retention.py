"""Which checkpoints to keep."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from loguru import logger

from decent.run import checkpoint_files
from decent.run.checkpoint_files import INDEX, DamagedCheckpoint, checkpoint_name


class Candidate(NamedTuple):
    name: str
    is_scheduled: bool  # saved because of log.checkpoint_interval, or at the last step
    is_emergency: bool = False


def select_obsolete(candidates: list[Candidate], n_keep: int) -> list[str]:
    """Return the names of the checkpoints to remove. The candidates are sorted, and the last one was just saved.

    The newest n_keep scheduled checkpoints always stay, because the user asked for them. Those saved by the timer or on
    a signal only fill the places that are left, except that the newest checkpoint of any kind stays too. An emergency
    checkpoint is obsolete as soon as there is a newer complete one.
    """
    complete = [candidate for candidate in reversed(candidates) if not candidate.is_emergency]
    scheduled = [candidate for candidate in complete if candidate.is_scheduled]
    unscheduled = [candidate for candidate in complete if not candidate.is_scheduled]

    kept = {*(scheduled + unscheduled)[:n_keep], *complete[:1]}
    return [candidate.name for candidate in candidates if candidate not in kept]


def remove_obsolete(folder: Path, step: int, n_keep: int) -> None:
    """Remove the checkpoints that are no longer needed now that the one of this step is complete."""
    # Leave later steps alone. The run would have resumed from them if they were usable, so they must not count.
    paths = checkpoint_files.list_own_directories(folder)
    candidates = [_describe(path) for path in paths if path.name <= checkpoint_name(step) and (path / INDEX).exists()]

    for name in select_obsolete(candidates, n_keep):
        try:
            checkpoint_files.remove(folder / name)
        except OSError as error:
            logger.warning(f"{folder / name} cannot be removed: {error}")


def _describe(path: Path) -> Candidate:
    with suppress(DamagedCheckpoint):
        about = checkpoint_files.read_index(path).about
        return Candidate(path.name, not about.get("unscheduled", False), about.get("left", False))
    return Candidate(path.name, is_scheduled=False)
