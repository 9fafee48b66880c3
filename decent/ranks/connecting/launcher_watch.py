"""Noticing that torchrun or `decent launch` has died.

Their workers have sessions of their own, so the signal that kills a launcher does not reach them. Wrappers may stand
between the two, as with `torchrun --no-python wrapper.sh`, and then outlive the launcher as well.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from decent.ranks.launch import is_started_by_agent, is_started_by_join
from decent.ranks.waiting import start_daemon

CHECK_INTERVAL_S = 0.5


class LauncherProcess(NamedTuple):
    pid: int | None = None  # None if it is unknown or dead
    is_dead: bool = False

    def call_at_death(self, callback: Callable[[], object]) -> None:
        """Call a function from a background thread once the launcher is gone."""

        def watch() -> None:
            while self.pid in _list_ancestors():
                time.sleep(CHECK_INTERVAL_S)
            callback()

        if self.pid is not None or self.is_dead:
            start_daemon(watch, name="launcher watch")


def find_launcher() -> LauncherProcess:
    """Return this worker's launcher. The result watches nothing under `decent join`, or if none can be identified."""
    # Job scripts may set TORCHELASTIC_RUN_ID by hand, without any launcher. torch's agent always sets both variables.
    has_agent = is_started_by_agent() and "TORCHELASTIC_USE_AGENT_STORE" in os.environ
    if not has_agent or is_started_by_join():
        return LauncherProcess()

    if not Path("/proc/self/stat").exists():  # On macOS, only the parent is known.
        return LauncherProcess(os.getppid())
    if Path("/proc/self").resolve().name != str(os.getpid()):  # /proc belongs to another PID namespace.
        return LauncherProcess()

    # A wrapper has inherited the worker's environment, and the launcher has not.
    worker_pid = os.getpid()
    for pid in _list_ancestors():
        if _has_workers_environment(pid):
            worker_pid = pid
        elif b"libtorch" in _read_process_file(pid, "maps"):
            return LauncherProcess(pid)
        else:  # The launcher may have died while this worker was importing torch.
            return LauncherProcess(is_dead=_adopts_orphans(pid) and os.getsid(0) == worker_pid)
    return LauncherProcess()


def _list_ancestors() -> list[int]:
    """Return the ids of this process's parent, grandparent and so on, as far as they are visible."""
    ancestors = []
    pid = os.getppid()
    while pid:
        ancestors.append(pid)
        stat = _read_process_file(pid, "stat")  # "pid (name) state parent ..."
        _, _, after_name = stat.rpartition(b")")
        fields = after_name.split()
        pid = int(fields[1]) if fields else 0
    return ancestors


def _has_workers_environment(pid: int) -> bool:
    entry = b"TORCHELASTIC_RUN_ID=" + os.environb[b"TORCHELASTIC_RUN_ID"]
    return entry in _read_process_file(pid, "environ").split(b"\0")


def _adopts_orphans(pid: int) -> bool:
    """Return whether this is an init process. In a container, the first process may be another user's torchrun."""
    name = _read_process_file(pid, "comm")
    may_be_launcher = name.startswith((b"python", b"torchrun", b"pt_elastic", b"decent"))
    return name == b"systemd\n" or (pid == 1 and not may_be_launcher)


def _read_process_file(pid: int, name: str) -> bytes:
    """Return a file of /proc, or nothing if the process has ended or belongs to another user."""
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        return Path(f"/proc/{pid}/{name}").read_bytes()
    return b""
