"""What a machine's command and its workers tell each other through the environment and through Notes."""

import os
import time
from enum import StrEnum, auto

from decent.ranks.launch import JOIN_VARIABLE, Notes

ID_VARIABLE = "DECENT_JOIN_ID"  # The workers find the id of their agent in this environment variable.

# With either of these on, the compiler unpickles what other ranks send, which `decent join` must never do.
_NO_COMPILER_COLLECTIVES = {"TORCH_COMPILER_COLLECTIVES": "0", "TORCHINDUCTOR_DISTRIBUTED_MAX_AUTOTUNE_GEMM": "0"}


class JoinNote(StrEnum):
    """The notes that outlast a restart of the workers, besides those that any run has."""

    RUN = auto()  # a description of the run
    MEMBERS = auto()  # the machines of the last start, and their measured links
    SETTINGS = auto()  # the lines about the run's settings that the log has shown, by their labels
    MICRO_BATCH_LIMIT = auto()  # the most sequences that fit into a GPU. Each worker has a note of its own.

    # The command writes these for its workers, the last two only on the first machine.
    STATUS_COMMAND = auto()  # the `decent status` command for this run, for the advice in messages
    IS_LEAVING = auto()  # The signal that follows ends the command, and is not one for a restart.
    HOLD = auto()  # Once they have described the run, they wait: other machines may start together with this one.
    OUTSIDE = auto()  # the ids of the agents whose machines have to wait outside


def worker_environment(notes: Notes) -> dict[str, str]:
    """Return the environment in which workers use these notes, and know that `decent join` has started them."""
    return {**os.environ, **_NO_COMPILER_COLLECTIVES, JOIN_VARIABLE: str(notes.directory)}  # noqa: TID251


def open_worker_notes(notes: Notes, local_rank: int) -> Notes:
    """Return the notes that one worker of a machine keeps for its own successors."""
    if notes.directory is None:
        return notes

    directory = notes.directory / f"worker-{local_rank}"
    directory.mkdir(exist_ok=True)
    return Notes(directory)


def wait_while_held(notes: Notes) -> None:
    """Return when the command has removed the note HOLD, or has been killed."""
    launcher_pid = os.getppid()
    while notes.read(JoinNote.HOLD) and os.getppid() == launcher_pid:
        time.sleep(0.05)
