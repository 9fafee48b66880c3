"""The processes of a session, whatever their process groups. This needs Linux."""

import os
import signal
from contextlib import suppress
from pathlib import Path


def list_session(leader):
    """Return the living processes of a session."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            state, _, _, session, *_ = path.read_text().rpartition(")")[2].split()
            if int(session) == leader and state != "Z":
                pids.append(int(path.parent.name))
    return pids


def signal_session(leader, number=signal.SIGKILL):
    for pid in list_session(leader):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
