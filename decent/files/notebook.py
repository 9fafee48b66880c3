"""Run a command that a notebook starts with %run in a child process.

%run executes a script inside the notebook's kernel, but the commands expect a process of their own: they install signal
handlers, fork, hold GPU memory, and may exit at once. So each one starts itself again, and the kernel shows its output.
"""

import builtins
import codecs
import os
import signal
import subprocess
import sys
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import NoReturn

# This waits for a line from the kernel. If the input ends without one, it terminates its own process group.
_WATCHDOG = "trap '' INT; read line || kill -TERM 0"


def is_in_notebook() -> bool:
    return hasattr(builtins, "__IPYTHON__")


def run_beside_notebook(command: Sequence[str] | None = None, env: Mapping[str, str] | None = None) -> NoReturn:
    """Run a command, by default the current script, and exit with its code. The stop button acts as Ctrl-C."""
    env = env or os.environ  # noqa: TID251
    with _process_group() as group:
        process = subprocess.Popen(
            command or [sys.executable, *sys.argv],
            env={**env, "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=group,
        )
        exit_code = _follow(process, group)

    was_killed = exit_code < 0
    sys.exit(128 - exit_code if was_killed else exit_code)


@contextmanager
def _process_group() -> Generator[int]:
    """Yield a new process group, which gets SIGTERM if the block fails or the kernel dies.

    Jupyter interrupts the kernel's whole group, and other frontends only the kernel. In a separate group, a command
    gets exactly one SIGINT in both cases. A second one would end it without saving.
    """
    with subprocess.Popen(["sh", "-c", _WATCHDOG], stdin=subprocess.PIPE, process_group=0) as watchdog:
        yield watchdog.pid
        watchdog.communicate(b"\n")


def _follow(process: subprocess.Popen[bytes], group: int) -> int:
    """Print the output of a process as it arrives, pass interrupts on to its group, and return its exit code."""
    assert process.stdout is not None
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")

    with process.stdout as output:
        while True:
            try:
                while chunk := os.read(output.fileno(), 2**16):
                    print(decoder.decode(chunk), end="", flush=True)
                return process.wait()
            except KeyboardInterrupt:
                os.killpg(group, signal.SIGINT)
