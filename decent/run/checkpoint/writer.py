"""Writing a checkpoint that has been copied to host memory, also on a disk that is full or too slow.

A file is written again after an error that may pass. On a full disk, the write is repeated while no best model is being
written. If that fails too, older checkpoints give way one at a time, as retention.py allows.

A whole checkpoint is the rule, but the state of one worker suffices to go on. So a disk's writer saves its own state as
an emergency checkpoint in these cases, of which the last two apply only to gossip outside `decent join`:

    another disk has failed     whole (fails) | remove it | one state
    this disk is full           whole (fails) | remove it | one state
    a kill may be near          one state | whole, which takes over that state's file | remove the one state
"""

import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from loguru import logger

from decent.errors import SetupError, first_line
from decent.files.atomic import is_disk_full, log_write_errors
from decent.ranks import groups
from decent.ranks.world import World
from decent.run import Config
from decent.run.checkpoint import legacy, retention, space, storage
from decent.run.checkpoint.format import Metadata, WorkerFile, WorkerState, checkpoint_name
from decent.run.weights import best_model

WRITE_TIMEOUT_S = 3600  # A file system may stall for much longer than a rank may, since training goes on meanwhile.
_MIN_LOGGED_S = 5  # The log gives the duration of a save that takes longer.

# SLURM may kill a job 30 s after its signal. One state goes first, unless checkpoints are small or the last was quick.
_MIN_STATES = 4
_MIN_BYTES = 10**9
_QUICK_SAVE_S = 20


@dataclass
class _Save:
    """A save in progress."""

    step: int
    state: WorkerState  # this rank's
    about: Metadata  # the same on all ranks
    may_be_killed: bool  # It follows a stop request.
    started_s: float

    has_single_states: bool = False  # whether any disk has been given one state of this step; the same on all ranks
    single_state: WorkerFile | None = None  # this rank's file, while it is a complete emergency checkpoint
    has_freed_room: bool = False  # whether this rank has replaced an older state after it found its disk full


class _Attempt(NamedTuple):
    worker_file: WorkerFile | None  # this rank's, if it has been written
    error: SetupError | None  # All ranks have the same one.
    disk_is_full: bool  # whether any rank has found this rank's disk full


class CheckpointWriter:
    """One rank's part in writing checkpoints to a directory. Call write() between open() and close()."""

    def __init__(self, folder: Path, world: World, cfg: Config) -> None:
        self._folder = folder
        self._cfg = cfg
        self._world = world  # open() gives it a process group of its own, so that it cannot disturb training's.

        self._n_states_on_disk = 1
        self._is_fixed_gossip = False

        self._last_good_step = 0  # of the last save that succeeded on all disks, or else of the start
        self._last_good_is_whole = False
        self._shared_at_start: str | None = None  # the newest checkpoint on all disks, until a save has succeeded
        self._last_save_was_quick = False

    def open(self, first_step: int, *, starts_from_whole: bool, n_states_on_disk: int, is_fixed_gossip: bool) -> None:
        """Remove what an earlier start has left unfinished, and connect the ranks' writers. A collective."""
        self._last_good_step = first_step
        self._last_good_is_whole = starts_from_whole
        self._n_states_on_disk = n_states_on_disk
        self._is_fixed_gossip = is_fixed_gossip

        world = self._world
        if world.is_writer:
            storage.remove_unfinished(self._folder)
            legacy.remove_old_folders(self._folder)

        group = groups.new_group(groups.CPU, WRITE_TIMEOUT_S)

        names = retention.list_complete(self._folder, first_step) if world.is_writer else []
        # This is also a barrier. With no steps left, a rank could otherwise exit while others are still connecting.
        self._shared_at_start = retention.select_newest_shared(world.all_gather(names))
        self._world = replace(world, group=group)

    def close(self) -> None:
        """Drop the reference to the process group, so that it can be destroyed."""
        self._world = replace(self._world, group=None)

    def write(self, step: int, state: WorkerState, about: Metadata, *, may_be_killed: bool) -> str | None:
        """Write a checkpoint. If it is not whole on all disks, log why, and return that in one line. A collective."""
        world = self._world
        assert world.group is not None, "save() must be called inside running()"

        # All disks must get the same index, although each rank judges its own loss.
        about = max(world.all_gather(about), key=lambda about: about.get("loss_is_elevated", False))
        save = _Save(step, state, about, may_be_killed=may_be_killed, started_s=time.monotonic())

        must_be_whole = self._cfg.keeps_for_good(step) or step >= self._cfg.train.n_steps
        if self._is_fixed_gossip and may_be_killed and not must_be_whole:
            self._write_one_state_first(save)

        error = self._write_whole_or_one_state(save)

        # Replacing an older emergency checkpoint may have freed just the room that was lacking, so try again.
        if error is not None and self._is_fixed_gossip:
            has_more_room = any(world.all_gather(save.has_freed_room))
            if has_more_room:
                error = self._write_whole_or_one_state(save)

        if error is None:
            self._finish(save)
            return None

        self._last_save_was_quick = False
        logger.error(f"The checkpoint of step {step} was not saved; training continues: {error}")
        if save.single_state is not None:
            name = checkpoint_name(step, emergency=True)
            logger.info(f"Saved emergency checkpoint {name} instead, with one worker's state{_describe_duration(save)}")
        return first_line(error)

    def write_emergency(self, step: int, state: WorkerState, about: Metadata) -> WorkerFile:
        """Write an emergency checkpoint, without any other rank. On a full disk, older checkpoints give way to it."""
        path = self._folder / checkpoint_name(step, emergency=True)
        _require_no_link(path)

        while True:
            try:
                worker_file = storage.write_worker(path, 0, state)
                storage.write_left_index(path, step, about, worker_file)
                return worker_file
            except OSError as error:
                if not is_disk_full(error):
                    raise
                has_made_room = self._make_room(about)
                if not has_made_room:
                    raise

    # --- The whole checkpoint ---

    def _write_whole_or_one_state(self, save: _Save) -> SetupError | None:
        """Write the whole checkpoint. If that fails, leave one state where it helps, and return why. A collective."""
        world = self._world
        attempt = self._try_whole(save, worker_file=None)
        if attempt.error is None:
            return None

        all_are_finite = all(world.all_gather(storage.is_finite(save.state)))
        if all_are_finite:
            with best_model.WRITE_LOCK:
                attempt = self._retry_on_full_disk(save, attempt)
        if attempt.error is None:
            return None

        if world.is_writer:
            with suppress(OSError):
                storage.remove(self._folder / checkpoint_name(save.step))
        if all_are_finite:
            self._write_one_state_instead(save, attempt)
        world.barrier()  # The other ranks on this disk may look for that state.
        return attempt.error

    def _try_whole(self, save: _Save, *, worker_file: WorkerFile | None) -> _Attempt:
        """Write every rank's file, unless an earlier attempt has, and then every disk's index. A collective."""
        world = self._world
        path = self._folder / checkpoint_name(save.step)

        found_disk_full = False
        try:
            with world.raise_on_all_ranks():
                _require_no_link(path)
                try:
                    if worker_file is None and save.single_state is None:
                        worker_file = storage.write_worker(path, world.rank, save.state)
                    if save.has_single_states:
                        world.barrier()  # A single state may be given up only once all other files are there.
                    if worker_file is None:
                        worker_file = self._take_over_single_state(save, path)

                    worker_files = world.all_gather(worker_file)
                    if world.is_writer:
                        storage.write_index(path, save.step, save.about, worker_files, world.ranks_on_disk)
                except OSError as error:
                    found_disk_full = is_disk_full(error)
                    raise
        except SetupError as error:
            is_full = world.all_gather(found_disk_full)
            return _Attempt(worker_file, error, disk_is_full=any(is_full[rank] for rank in world.ranks_on_disk))
        return _Attempt(worker_file, error=None, disk_is_full=False)

    def _take_over_single_state(self, save: _Save, path: Path) -> WorkerFile:
        """Put this rank's file into the whole checkpoint at a path: as a link, else as a copy, else by moving it."""
        worker_file = save.single_state
        assert worker_file is not None
        source = self._folder / checkpoint_name(save.step, emergency=True)
        rank = self._world.rank

        with suppress(OSError):  # A mounted bucket has no hard links.
            storage.link_single_state(source, path, rank)
            return worker_file

        try:
            return storage.write_worker(path, rank, save.state)
        except OSError as error:
            if not is_disk_full(error):
                raise

        storage.move_single_state(source, path, rank)
        save.single_state = None
        return worker_file

    def _retry_on_full_disk(self, save: _Save, attempt: _Attempt) -> _Attempt:
        """Repeat a failed write as long as any full disk may have more room, and return the last try. A collective."""
        is_first_retry = True  # It removes nothing, because an unfinished best model may have taken the room.
        while attempt.error is not None:
            should_retry = self._world.is_writer and attempt.disk_is_full
            if should_retry and not is_first_retry:
                should_retry = self._make_room(save.about)  # Each disk's writer does so for all its ranks.

            any_should_retry = any(self._world.all_gather(should_retry))
            if not any_should_retry:
                break
            attempt = self._try_whole(save, worker_file=attempt.worker_file)
            is_first_retry = False
        return attempt

    def _finish(self, save: _Save) -> None:
        """Remove what is no longer needed, now that all disks have the whole checkpoint."""
        self._last_good_step = save.step
        self._last_good_is_whole = True
        self._shared_at_start = None
        self._last_save_was_quick = time.monotonic() - save.started_s < _QUICK_SAVE_S
        if not self._world.is_writer:
            return

        self._world.report_checkpoint()
        logger.info(f"Saved checkpoint {checkpoint_name(save.step)}{_describe_duration(save)}")
        retention.remove_obsolete(self._folder, save.step, self._cfg.log.keep_checkpoints, self._cfg.keeps_for_good)
        with best_model.WRITE_LOCK:
            if space.lacks_room_for_best_model(self._folder, space.tensor_bytes(save.state["model"])):
                self._make_room(save.about)
        self._write_config()

    # --- One state ---

    def _write_one_state_first(self, save: _Save) -> None:
        """Complete one state on each disk that may not take all of them before a kill. A collective."""
        world = self._world
        n_states = self._n_states_on_disk
        is_large = n_states >= _MIN_STATES and n_states * space.tensor_bytes(save.state) >= _MIN_BYTES
        is_at_risk = world.is_writer and is_large and not self._last_save_was_quick

        should_write = self._agree_on_single_states(save, is_needed_here=is_at_risk)
        if not save.has_single_states:
            return

        all_are_finite = all(world.all_gather(storage.is_finite(save.state)))
        if should_write and all_are_finite:
            with suppress(OSError):  # The whole checkpoint reports what is wrong with the disk.
                self._write_single_state(save)
                self._adopt_single_state(save)
                logger.info(
                    f"Saved one worker's state of step {save.step}{_describe_duration(save)}; the others follow, "
                    "unless the job is killed first"
                )
        world.barrier()  # Until now, that state has had the disk to itself.

    def _write_one_state_instead(self, save: _Save, attempt: _Attempt) -> None:
        """Leave one state on each disk that can take it, after the whole checkpoint has failed. A collective."""
        world = self._world
        failed_rank = attempt.error.rank if attempt.error else None

        # One node's full disk must not cost the others their progress.
        failed_elsewhere = failed_rank is not None and failed_rank not in world.ranks_on_disk
        stands_in = failed_elsewhere and attempt.worker_file is not None
        lacks_room_for_all = self._is_fixed_gossip and attempt.disk_is_full and self._n_states_on_disk > 1

        # Mounts of one bucket take turns, because the first of them may have no room for a state.
        is_needed_here = world.is_writer and (stands_in or lacks_room_for_all)
        while True:
            has_turn = self._agree_on_single_states(save, is_needed_here=is_needed_here)
            if has_turn and save.single_state is None:
                self._write_substitute(save, stands_in=stands_in)

            # Each mount gets at most one turn, and waits for it only if its own part of the checkpoint was written.
            is_needed_here = is_needed_here and stands_in and not has_turn

            any_has_state = any(world.all_gather(save.single_state is not None))
            any_awaits_turn = any(world.all_gather(is_needed_here))
            if any_has_state or not any_awaits_turn:
                return

    def _write_substitute(self, save: _Save, *, stands_in: bool) -> None:
        """Write one worker's state in place of the whole checkpoint, or log why that has failed.

        Args:
            stands_in: whether the checkpoint failed on another disk. If not, this disk is full, and the state
                may have to give way to the best model.
        """
        with log_write_errors(checkpoint_name(save.step, emergency=True)):
            self._write_single_state(save)
            if stands_in:
                self._adopt_single_state(save)
            else:
                self._yield_to_best_model(save)
                save.has_freed_room = self._adopt_single_state(save)

    def _agree_on_single_states(self, save: _Save, *, is_needed_here: bool) -> bool:
        """Return whether this rank writes one state. A collective."""
        world = self._world
        is_needed = world.all_gather(is_needed_here)
        save.has_single_states |= any(is_needed)

        # Mounts of one bucket would overwrite each other's files, so only the first of them writes.
        may_share_bucket = world.shares_first_bucket or world.may_share_records
        is_left_to_another = self._is_fixed_gossip and may_share_bucket and any(is_needed[: world.rank])
        return is_needed_here and not is_left_to_another

    def _write_single_state(self, save: _Save) -> None:
        try:
            save.single_state = self.write_emergency(save.step, save.state, save.about)
        except OSError:
            self._remove_single_state(save)
            raise

    def _remove_single_state(self, save: _Save) -> None:
        save.single_state = None
        storage.remove(self._folder / checkpoint_name(save.step, emergency=True))

    def _yield_to_best_model(self, save: _Save) -> None:
        """Remove the new state, and raise an OSError, if it leaves room for no later state and no best model."""
        replaces_older = bool(retention.list_replaced_states(self._folder, save.step, self._cfg.keeps_for_good))
        if save.may_be_killed or replaces_older:
            return

        if space.lacks_room_for_best_model(self._folder, space.tensor_bytes(save.state["model"])):
            self._remove_single_state(save)
            raise OSError(f"it would leave no room for {best_model.FILE_NAME}")

    def _adopt_single_state(self, save: _Save) -> bool:
        """Make the new state the run's newest checkpoint, and return whether it has replaced an older state."""
        # A resume skips a state that is barely ahead of a whole checkpoint. Requeuing for it could repeat forever.
        is_skipped = self._last_good_is_whole and save.step <= self._last_good_step + save.about.get("lag_steps", 0)
        if self._is_fixed_gossip and not is_skipped:
            self._world.report_checkpoint()
            self._write_config()
        return retention.remove_replaced_states(self._folder, save.step, self._cfg.keeps_for_good)

    # --- Both ---

    def _make_room(self, about: Metadata) -> bool:
        """Remove an older checkpoint for the one that is described, and return whether any could give way."""
        return retention.remove_expendable(
            self._folder,
            self._last_good_step,
            self._cfg,
            loss_is_elevated=about.get("loss_is_elevated", False),
            spare=self._shared_at_start,
        )

    def _write_config(self) -> None:
        if self._world.keeps_records:
            with log_write_errors("config.toml"):
                storage.write_config(self._folder.parent, self._cfg)


def _require_no_link(path: Path) -> None:
    if path.is_symlink():  # It leads to a checkpoint of the user's, which must not be overwritten.
        raise OSError(f"{path} is a link: remove it")


def _describe_duration(save: _Save) -> str:
    """Return the end of a line of the log, or "" for a quick save."""
    duration_s = time.monotonic() - save.started_s
    return f" in {duration_s:.0f} s" if duration_s > _MIN_LOGGED_S else ""
