"""Making the processes that a worker starts with multiprocessing, such as a DataLoader's, live as long as it does.

Ctrl-C, torchrun and SLURM signal a worker's children too. But the worker trains for a few more steps before it saves,
and needs its batches. So the children block those signals, which their own children inherit. Ignoring them would not
do: that takes effect only after a child's imports, and a DataLoader's worker then installs its own handler for SIGTERM.

A child still ends in two ways:

    its parent calls terminate()   a second signal follows the SIGTERM, and makes the child unblock it
    its parent has died            the child exits. A DataLoader's own check watches the fork server, which lives on.

Python's start method stays as it is. multiprocessing has no hook for any of this, so its internals are wrapped.
"""

# pyright: reportAttributeAccessIssue=false

import functools
import multiprocessing
import os
import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager
from multiprocessing import popen_fork, util
from multiprocessing.process import BaseProcess

STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP, signal.SIGINT)

_PARENT_SIGNALS = (signal.SIGTERM, signal.SIGINT)  # Process.terminate() and Process.interrupt() send these.
_UNBLOCK = signal.SIGUSR2
_WAKE = signal.SIGURG


@functools.cache
def protect_children() -> None:
    """Apply this module's rules to the processes that multiprocessing starts from now on, by any method."""
    start = popen_fork.Popen.__init__  # All start methods derive from this class.
    send_plain_signal = popen_fork.Popen._send_signal

    def start_protected(popen: popen_fork.Popen, process: BaseProcess) -> None:
        process.run = _run_child
        with _blocking_signals():
            start(popen, process)

    def send_signal(popen: popen_fork.Popen, number: int) -> None:
        send_plain_signal(popen, number)
        if number in _PARENT_SIGNALS:
            send_plain_signal(popen, _UNBLOCK)

    popen_fork.Popen.__init__ = start_protected
    popen_fork.Popen._send_signal = send_signal
    util.spawnv_passfds = _blocking_signals()(util.spawnv_passfds)  # for the fork server and the resource tracker


@contextmanager
def _blocking_signals() -> Generator[None]:
    """Block the signals in this thread, and thereby in the processes that it starts, from their first instruction."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, {*STOP_SIGNALS, _UNBLOCK})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def _run_child() -> None:
    """Set up a child, and call its own run()."""
    protect_children()
    signal.signal(_WAKE, lambda *_: None)
    for watch in (_deliver_parent_signals, _exit_with_parent):
        threading.Thread(target=watch, daemon=True).start()

    process = multiprocessing.current_process()
    del process.run
    process.run()


def _deliver_parent_signals() -> None:
    while True:
        signal.sigwait({_UNBLOCK})
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _PARENT_SIGNALS)  # A pending signal arrives during this call.
        signal.pthread_sigmask(signal.SIG_BLOCK, _PARENT_SIGNALS)

        # A Python handler runs in the main thread, which may be waiting in a system call.
        signal.pthread_kill(threading.main_thread().ident or 0, _WAKE)


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)
