"""Keeping all ranks of a failed start alive until each has reported the cause.

Every rank derives the cause from the values in the rendezvous store, and the first one to exit could take it from the
others. The store ends with rank 0 or its launcher, and a launcher ends all its workers when one fails, including the
one that prints. So each rank reads the cause, reports it, and then waits for the others in `leave_together`.
"""

import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from datetime import timedelta

import torch.distributed as dist

from decent.errors import SetupError, UnreachableError
from decent.ranks.networking.store import call_store

TIMEOUT_S: float = 10  # A rank that has died, or that runs an earlier version, never confirms the cause.
_STDERR_FD = 2

_confirm_cause: Callable[[], None] | None = None  # after a failed start, until leave_together()


@contextmanager
def noting_failure(store: dist.Store, rank: int, world_size: int) -> Generator[None]:
    """Prepare `leave_together` if the block raises an error that all ranks derive from the store."""
    global _confirm_cause

    def confirm_and_wait() -> None:
        keys = [f"has_cause/{peer}" for peer in range(world_size)]
        store.set(keys[rank], "")
        store.wait(keys, timedelta(seconds=0.9 * TIMEOUT_S))  # This ends first, so that no thread is left behind.

    try:
        yield
    except SetupError, UnreachableError:
        _confirm_cause = confirm_and_wait
        raise


def leave_together() -> None:
    """Confirm that this rank has reported why the start has failed, and wait up to TIMEOUT_S until all ranks have.

    A collective after an error in `noting_failure`. Otherwise it does nothing.
    """
    global _confirm_cause
    if _confirm_cause is None:
        return
    confirm_and_wait = _confirm_cause
    _confirm_cause = None

    # The store may end as soon as the last rank has confirmed. torch would log that with a C++ stack trace.
    with suppress(dist.DistError, OSError), _discarding_stderr():
        call_store(confirm_and_wait, limit_s=TIMEOUT_S)


@contextmanager
def _discarding_stderr() -> Generator[None]:
    """Discard what this process writes to stderr during the block, also from native code."""
    if sys.__stderr__ is None:  # The process has started without it, so its number may belong to any other file.
        yield
        return

    with open(os.dup(_STDERR_FD), "wb") as stderr, open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), _STDERR_FD)
        try:
            yield
        finally:
            os.dup2(stderr.fileno(), _STDERR_FD)
