"""Keeping the checkpoint from which a "wsd" decay begins, so that the run can be lengthened from there another day.

A run that trains through that step saves a permanent checkpoint by itself. But a cool-down is often decided later, and
begins wherever the run has stopped: at an emergency checkpoint, or at one that only another machine holds.
"""

from pathlib import Path

from decent.files.atomic import log_write_errors
from decent.ranks.world import World
from decent.run import Config
from decent.run.checkpoint import retention, storage
from decent.run.checkpoint.descent import Descent
from decent.run.checkpoint.manager import Checkpoints


def keep_start_of_decay(world: World, cfg: Config, checkpoints: Checkpoints, descent: Descent) -> None:
    """If this process starts inside the decay, make the earliest checkpoint of the decay permanent. A collective.

    Rank 0's disk decides which one that is, because under `decent join` the run can go back only to what it holds.
    """
    decay_step = cfg.train.last_stable_step
    step = checkpoints.model.step

    # A decay with which the run begins has its start elsewhere: in the run that this one branches off, or at step 0.
    if decay_step is None or not descent.first_step < decay_step <= step < cfg.train.n_steps:
        return

    steps_in_decay = [saved for saved in _list_by_step(checkpoints.folder) if decay_step <= saved <= step]
    earliest_step = world.all_gather(min(steps_in_decay, default=step))[0]
    if earliest_step == step:
        checkpoints.keep_received_start()

    path = _list_by_step(checkpoints.folder).get(earliest_step)
    if path and world.is_writer:
        with log_write_errors(path.name):
            retention.make_permanent(path)


def _list_by_step(folder: Path) -> dict[int, Path]:
    """Return the checkpoints in a folder by their steps. A complete one is preferred to an emergency checkpoint."""
    paths = reversed(storage.list_own_directories(folder))
    return {storage.step_of(path): path for path in paths if storage.may_be_complete(path)}
