"""The rule by which a machine may bring the directory that has a run's name into that run. It is a pure function.

The newest checkpoint on any disk wins, so a directory that enters may be sent to all machines, and is then overwritten.
Its owner has named no run, and the name alone proves nothing:

    the directory holds                                              it enters
    a copy of this run                                               yes
    that, but trained on separately with another dataset             with --offer
    another run, while the first machine has a state of its own      no
    another run, while the first machine has none,
        without a checkpoint, or of another model                    no
        private, finished, or trained on another dataset             with --offer
        otherwise                                                    yes: the first machine has probably lost its disk
"""

import shlex
from collections.abc import Mapping
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from decent.run.checkpoint.descent import Descent
from decent.run.directory import advise_moving
from decent.run.saved_run import SavedRun


class HostedRun(NamedTuple):
    """The first machine's run, in the terms of SavedRun."""

    descent: Descent
    is_empty: bool  # It has neither a checkpoint nor trained.
    dataset: str
    model: Mapping[str, object]


class Obstacle(Enum):
    """A reason why a directory stays out of a run."""

    OTHER_RUN = auto()
    OTHER_MODEL = auto()
    WENT_ITS_OWN_WAY = auto()
    PRIVATE = auto()
    FINISHED = auto()
    OTHER_DATASET = auto()


def find_obstacle(saved: SavedRun, run: HostedRun, *, is_offered: bool) -> Obstacle | None:
    """Return why a directory may not enter a run, or None. `is_offered` means that its owner has passed --offer."""
    has_same_dataset = run.dataset.startswith(saved.dataset)  # Runs before 0.5 have a shorter name, or none.

    if saved.descent.is_same_run(run.descent):
        went_its_own_way = not has_same_dataset and not run.descent.descends_from(saved.descent)
        return Obstacle.WENT_ITS_OWN_WAY if went_its_own_way and not is_offered else None

    if not run.is_empty or not saved.step:
        return Obstacle.OTHER_RUN
    if saved.model != run.model:
        return Obstacle.OTHER_MODEL

    if is_offered:
        return None
    if not saved.descent.is_joined:
        return Obstacle.PRIVATE
    if saved.is_finished:
        return Obstacle.FINISHED
    return None if has_same_dataset else Obstacle.OTHER_DATASET


def explain(obstacle: Obstacle, saved: SavedRun, run: HostedRun, *, run_dir: Path, command: str) -> str:
    """Return what a directory holds, and what its owner can do. `command` is the one that has been refused."""
    holds = {
        Obstacle.OTHER_RUN: "another run of the same name",
        Obstacle.OTHER_MODEL: f"another run of the same name ({_describe_differences(saved.model, run.model)})",
        Obstacle.WENT_ITS_OWN_WAY: "a copy of the run that has been trained on separately, with another dataset",
        Obstacle.PRIVATE: "a private run of the same name",
        Obstacle.FINISHED: "a finished run of the same name",
        Obstacle.OTHER_DATASET: "a run of the same name on another dataset",
    }[obstacle]
    refusal = f"{run_dir} holds {holds}, at step {saved.step}, and is left as it is. To join, {advise_moving(run_dir)}"

    offer = f"`{command} --offer {shlex.quote(run_dir.name)}`"
    if obstacle is Obstacle.OTHER_MODEL or not saved.step:
        return refusal
    if obstacle is Obstacle.WENT_ITS_OWN_WAY:
        return f"{refusal}. To join with it, so that it is either sent to all machines or overwritten, run {offer}"
    return (
        f"{refusal}. To have all machines continue it instead, stop the first machine, move its directory of this "
        f"name away, run {offer} here, and then repeat that machine's command"
    )


def _describe_differences(here: Mapping[str, object], there: Mapping[str, object]) -> str:
    keys = [key for key in {**here, **there} if here.get(key) != there.get(key)]
    return "; ".join(f"{key} is {here.get(key)!r} here, but {there.get(key)!r} in the run" for key in keys)
