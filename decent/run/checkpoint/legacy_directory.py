"""Upgrading what version 0.2 has left in a run directory: hidden checkpoints, and the run's id."""

import json
import re
from contextlib import suppress
from pathlib import Path

from decent.files import reading
from decent.run.checkpoint import storage
from decent.run.checkpoint.format import WORKER, checkpoint_name
from decent.run.checkpoint.storage import is_real_directory, list_checkpoints

# Version 0.2 hid a checkpoint while writing or removing it, and kept emergency states in a hidden directory.
HIDDEN_WHILE_WRITING = re.compile(r"\.step-\d{9}")
HIDDEN_WHILE_REMOVING = re.compile(r"\.old-step-\d{9}")
EMERGENCY_STATES = re.compile(r"\.left-\d{9}")
EMERGENCY_STATE = re.compile(r"island-\d{5}")


def rename_old_folders(folder: Path) -> None:
    """Turn what a kill or a lost worker has left of a version 0.2 run into checkpoints. Raises an OSError."""
    # A checkpoint stayed hidden until all disks had its index.
    for hidden in _subdirectories(folder, HIDDEN_WHILE_WRITING):
        path = folder / hidden.name.removeprefix(".")
        if not reading.exists(path):
            hidden.rename(path)

    for directory in _subdirectories(folder, EMERGENCY_STATES)[-1:]:
        if not reading.exists(directory / "spoiled"):  # That file marked a run whose loss was not finite.
            with suppress(ValueError):  # A power failure may have truncated a file.
                _adopt_emergency_state(directory, folder)


def remove_old_folders(folder: Path) -> None:
    """Remove the hidden directories of version 0.2 that rename_old_folders had no use for."""
    with suppress(OSError):
        for path in _subdirectories(folder, HIDDEN_WHILE_WRITING) + _subdirectories(folder, HIDDEN_WHILE_REMOVING):
            storage.remove(path)

        for directory in _subdirectories(folder, EMERGENCY_STATES):
            for state in _subdirectories(directory, EMERGENCY_STATE):
                (state / "state.json").unlink(missing_ok=True)
                storage.remove(state)
            (directory / "spoiled").unlink(missing_ok=True)
            storage.remove(directory)


def find_old_run_id(run_dir: Path) -> str | None:
    """Return the id of a version 0.2 run, which is only in the name of its W&B directory: [offline-]run-TIME-ID."""
    try:
        name = reading.read_with_retries(run_dir / "wandb/latest-run", Path.readlink).name
    except OSError:
        return None
    return re.sub(r"(offline-)?run-\d+_\d+-", "", name)


def _adopt_emergency_state(directory: Path, folder: Path) -> None:
    """Make a checkpoint of the newest state that a survivor has saved, if it is newer than all checkpoints."""
    paths = [path for path in reading.list_directory(directory) if reading.exists(path / "state.json")]
    states = {path: json.loads(reading.read_bytes(path / "state.json")) for path in paths}
    if not states:
        return

    newest = max(states, key=lambda path: states[path]["step"])
    state = states[newest]
    file = newest / WORKER.format(0)
    is_whole = reading.exists(file) and reading.read_with_retries(file, Path.stat).st_size == state["worker"]["bytes"]
    if is_whole and state["step"] > max(map(storage.step_of, list_checkpoints(folder)), default=0):
        checkpoint = newest.rename(folder / checkpoint_name(state["step"]))
        storage.write_left_index(checkpoint, state["step"], state["about"], state["worker"])
        (checkpoint / "state.json").unlink()


def _subdirectories(directory: Path, name: re.Pattern[str]) -> list[Path]:
    return [path for path in reading.list_directory(directory) if name.fullmatch(path.name) and is_real_directory(path)]
