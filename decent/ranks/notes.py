"""Notes that a node's workers leave for their launcher, and for the workers that it starts next.

torchrun restarts the workers whenever a node joins or leaves, so whatever must outlive a restart is kept in a file.
"""

import json
import os
from contextlib import suppress
from enum import StrEnum, auto
from pathlib import Path
from typing import Any, Self

from decent.ranks.launch import Launch

JOIN_VARIABLE = "DECENT_JOIN_NOTES"  # `decent join` passes the directory of the notes in this environment variable.


class Note(StrEnum):
    RUN = auto()  # a description of the run
    RUN_NAME = auto()  # the name of the run directory, and the id of the launch
    HAS_TRAINED = auto()  # This node has reached the training loop at least once.
    IS_TRAINING = auto()  # The current workers have reached it.
    OWN_ERROR = auto()  # the message of an error that no other node has caused
    GAVE_UP = auto()  # the exit code after an error that a restart would only repeat


class Notes:
    """A directory of small JSON files. Without a directory, nothing is kept."""

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory

    @classmethod
    def of(cls, launch: Launch) -> Self:
        """Return the notes of a worker: in the directory that `decent join` names, or else in torchrun's logs."""
        if is_started_by_join():
            return cls(Path(os.environ[JOIN_VARIABLE]))

        attempts = [path for path in Path(launch.error_file or "").parents if path.name.startswith("attempt_")]
        return cls(attempts[0].parent if attempts else None)

    def read(self, note: Note) -> Any:
        """Return the value of a note, or None if there is no such note."""
        if self.directory is not None:
            with suppress(FileNotFoundError):
                return json.loads((self.directory / note).read_text())
        return None

    def write(self, note: Note, value: object = True) -> None:
        """Replace a note atomically."""
        if self.directory is not None:
            temporary = self.directory / f".{note}.{os.getpid()}"
            temporary.write_text(json.dumps(value))
            temporary.replace(self.directory / note)

    def remove(self, note: Note) -> None:
        if self.directory is not None:
            (self.directory / note).unlink(missing_ok=True)

    def environment(self) -> dict[str, str]:
        """Return the environment in which workers use these notes, and know that `decent join` has started them."""
        return {**os.environ, JOIN_VARIABLE: str(self.directory)}


def is_started_by_join() -> bool:
    return bool(os.environ.get(JOIN_VARIABLE))
