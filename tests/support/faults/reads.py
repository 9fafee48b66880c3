"""Reads, listings and stats that fail."""

import builtins
import errno
import io
import os
import re
import traceback
from contextlib import contextmanager

import pytest

from decent.files import atomic, reading
from tests.support.injection import arm

N_ATTEMPTS = 10  # of a read or a write here. One attempt may consist of several reads, each of which may fail.

_OPERATIONS = {"open": "open", "stat": "stat", "lstat": "stat", "listdir": "list", "scandir": "list"}  # of os


@contextmanager
def failing_reads(should_fail, error_number=errno.EIO):
    """Make each read of a path in the block fail if should_fail(operation, path) says so. Retries do not pause."""
    with pytest.MonkeyPatch.context() as patch:
        _patch_reads(patch, should_fail, error_number)
        yield


def fail_reads(operation, pattern, *, n_times=None, error_number=errno.EIO):
    """Make "open", "list" or "stat" fail for the paths that match a pattern: the first n_times, or always."""
    strike = arm()
    failed = []

    def should_fail(this_operation, path):
        if this_operation != operation or not re.search(pattern, path) or len(failed) == n_times:
            return False
        strike()
        failed.append(path)
        return True

    _patch_reads(pytest.MonkeyPatch(), should_fail, error_number)


def fail_every_read_once(*directories):
    """Make each read below these directories fail the first time that some chain of calls makes it of some path."""
    strike = arm()
    failed = set()

    def should_fail(operation, path):
        if not os.path.abspath(path).startswith(tuple(map(str, directories))):
            return False

        calls = tuple((frame.f_code, line) for frame, line in traceback.walk_stack(None))
        is_first = (calls, path) not in failed
        failed.add((calls, path))
        strike()
        return is_first

    _patch_reads(pytest.MonkeyPatch(), should_fail, errno.ESTALE)


class NthRead:
    """A should_fail for the n-th read below a directory, counted from 0.

    Attributes:
        struck: that read, once it has come.
    """

    def __init__(self, n, directory):
        self.struck = None
        self._n_before = n
        self._directory = str(directory)

    def __call__(self, operation, path):
        if self.struck or not path.startswith(self._directory):
            return False
        if self._n_before == 0:
            self.struck = (operation, path)
        self._n_before -= 1
        return self.struck is not None


def _patch_reads(patch, should_fail, error_number):
    def failing(operation, original):
        def call(path=".", *args, **options):
            mode = options.get("mode", args[0] if args else "r")
            is_read = operation != "open" or mode in ("r", "rb", os.O_RDONLY)
            if is_read and not isinstance(path, int) and should_fail(operation, os.fsdecode(path)):
                raise OSError(error_number, os.strerror(error_number), os.fsdecode(path))
            return original(path, *args, **options)

        return call

    for name, operation in _OPERATIONS.items():
        patch.setattr(os, name, failing(operation, getattr(os, name)))
    patch.setattr(io, "open", failing("open", io.open))
    patch.setattr(builtins, "open", io.open)

    for module in (reading, atomic):
        patch.setattr(module, "RETRY_PAUSES_S", (0,) * (N_ATTEMPTS - 1))
