"""Records the ranks' file operations below a root, each of whose directories is a disk, and makes some of them fail.

This stands between Python and the operating system, and knows nothing about checkpoints.
"""

import builtins
import errno
import io
import math
import os
import re
import threading
import time
from collections import Counter
from contextlib import contextmanager
from enum import Enum, auto
from typing import NamedTuple

import pytest

from tests.support.crashes.ranks import current_rank

READS = ("read", "stat", "list")
TAKE_ROOM = ("create", "write", "fsync", "close", "mkdir", "link", "rename")
DISK_FULL = (errno.ENOSPC, errno.EDQUOT)


class Operation(NamedTuple):
    rank: int
    kind: str  # or "log", for a line of the log in place of the path
    path: str  # relative to the root, without the random number of a temporary file
    number: int = 0  # how many such operations this rank has made before
    source: str = ""  # of a rename or a link
    data: bytes = b""
    has_failed: bool = False
    paused_s: float = 0  # the rank's clock

    @property
    def key(self):
        """Identifies the operation in another run of the same program."""
        return self.rank, self.kind, self.path, self.number

    @property
    def disk(self):
        return self.path.partition("/")[0]


class Extent(Enum):
    """What fails from a fault on."""

    ONCE = auto()  # only that operation
    WRITES = auto()  # all writes to its disk. If that is full, it can still remove files.
    NODE = auto()  # all operations of its node, also reads, as if the node's disk or mount had died


class Fault(NamedTuple):
    key: tuple  # of the first operation that fails
    error_number: int
    extent: Extent = Extent.ONCE
    duration_s: float = math.inf  # on the ranks' clocks


class Limits(NamedTuple):
    """What holds for each disk."""

    quota_bytes: int | None = None
    has_links: bool = True
    release_s: float = 0  # A removed file counts toward the quota until the ranks have slept this long.
    read_only_ranks: tuple[int, ...] = ()


def list_faults(operations):
    """Return the faults that could strike each operation. ENOSPC and EDQUOT take turns."""
    faults = []
    for position, operation in enumerate(operations):
        if operation.kind == "log":
            continue

        faults += [Fault(operation.key, errno.EIO, extent) for extent in (Extent.ONCE, Extent.NODE)]
        if operation.kind not in READS:
            faults.append(Fault(operation.key, errno.EIO, Extent.WRITES))
        if operation.kind in TAKE_ROOM:
            faults += [Fault(operation.key, DISK_FULL[position % 2], extent) for extent in (Extent.ONCE, Extent.WRITES)]
    return faults


class Recorder:
    """The journal of one run of the ranks.

    Attributes:
        operations: in their order.
        pauses_s: of all ranks. They only advance the ranks' clocks.
    """

    def __init__(self, root, limits, fault, *, ranks_per_node):
        self.operations = []
        self.pauses_s = []
        self._root = f"{root}/"
        self._limits = limits
        self._fault = fault
        self._ranks_per_node = ranks_per_node
        self._counts = Counter()
        self._struck = None  # the first operation that has failed
        self._paths_by_descriptor = {}
        self._unreleased = []  # as (disk, bytes, the time of their release)
        self._is_busy = False

    @contextmanager
    def recording(self):
        with pytest.MonkeyPatch.context() as patch:
            open_file = self._wrap_open(io.open)
            patch.setattr(builtins, "open", open_file)
            patch.setattr(io, "open", open_file)
            patch.setattr(os, "open", self._wrap_os_open(os.open))
            patch.setattr(os, "fsync", self._fsync)
            patch.setattr(time, "sleep", self._wrap_sleep(time.sleep))

            kinds = {"listdir": "list", "scandir": "list", "lstat": "stat", "replace": "rename"}
            for name in ("stat", "mkdir", "rmdir", "unlink", "link", "rename", *kinds):
                patch.setattr(os, name, self._wrap(getattr(os, name), kinds.get(name, name)))
            yield

    def set_fault(self, fault):
        """End the current fault, and wait for this one."""
        self._fault = fault
        self._struck = None

    def end_fault_after(self, remaining_s):
        """Let a fault that has struck go on for so long from now, on the calling rank's clock."""
        if self._struck:
            self._fault = self._fault._replace(duration_s=_read_clock() - self._struck.paused_s + remaining_s)

    def log(self, line):
        self.operations.append(Operation(current_rank(), "log", line))

    def perform(self, kind, path, action, **details):
        """Record an operation, and return action() unless a fault or a limit refuses it."""
        operation = Operation(current_rank(), kind, path, paused_s=_read_clock(), **details)
        number = self._counts[operation.key]
        self._counts[operation.key] += 1
        operation = operation._replace(number=number)

        self._is_busy = True
        try:
            error_number = self._strike(operation) or self._check_limits(operation)
            if error_number:
                raise OSError(error_number, os.strerror(error_number), self._root + path)
            with self._releasing_late(operation):
                result = action()
        except OSError:
            self.operations.append(operation._replace(has_failed=True))
            raise
        finally:
            self._is_busy = False

        self.operations.append(operation)
        return result

    # --- Errors ---

    def _strike(self, operation):
        fault = self._fault
        if fault and operation.key == fault.key:
            self._struck = operation
            return fault.error_number
        return fault.error_number if self._struck and self._still_fails(operation) else None

    def _still_fails(self, operation):
        fault = self._fault
        if operation.paused_s >= self._struck.paused_s + fault.duration_s:
            return False
        if fault.extent is Extent.NODE:
            return operation.rank // self._ranks_per_node == self._struck.rank // self._ranks_per_node

        is_refused = operation.kind in TAKE_ROOM if fault.error_number in DISK_FULL else operation.kind not in READS
        return fault.extent is Extent.WRITES and operation.disk == self._struck.disk and is_refused

    def _check_limits(self, operation):
        limits = self._limits
        if operation.rank in limits.read_only_ranks and operation.kind not in READS:
            return errno.EROFS
        if operation.kind == "link" and not limits.has_links:
            return errno.EPERM

        has_quota = operation.kind == "write" and limits.quota_bytes is not None
        if has_quota and self._count_bytes(operation.disk) + len(operation.data) > limits.quota_bytes:
            return errno.EDQUOT
        return None

    def _count_bytes(self, disk):
        """Return what counts toward a disk's quota. Hard links to one file count once."""
        paths = (f"{directory}/{name}" for directory, _, names in os.walk(self._root + disk) for name in names)
        sizes = {status.st_ino: status.st_size for status in map(os.stat, paths)}
        now_s = _read_clock()
        unreleased = (n_bytes for other, n_bytes, until_s in self._unreleased if other == disk and now_s < until_s)
        return sum(sizes.values()) + sum(unreleased)

    @contextmanager
    def _releasing_late(self, operation):
        if operation.kind != "unlink" or not self._limits.release_s:
            yield
            return

        bytes_before = self._count_bytes(operation.disk)
        yield
        freed_bytes = bytes_before - self._count_bytes(operation.disk)
        self._unreleased.append((operation.disk, freed_bytes, _read_clock() + self._limits.release_s))

    # --- Python's functions ---

    def _find_path(self, path):
        """Return the name under which a path is recorded, or None if it is not."""
        if self._is_busy or current_rank() is None or not str(path).startswith(self._root):
            return None
        return re.sub(r"\.\d+\.tmp$", ".tmp", str(path).removeprefix(self._root))

    def _wrap(self, original, kind):
        def call(*args, **options):
            has_source = kind in ("link", "rename")
            path = self._find_path(args[has_source]) if args else None
            if path is None:
                return original(*args, **options)

            source = self._find_path(args[0]) if has_source else ""
            return self.perform(kind, path, lambda: original(*args, **options), source=source)

        return call

    def _wrap_open(self, original):
        read = self._wrap(original, "read")

        def open_file(name, mode="r", *args, **options):
            path = self._find_path(name)
            if path is None or mode in ("r", "rb"):
                return read(name, mode, *args, **options)

            assert mode == "wb", f"states.py has no model of the mode {mode}"
            file = self.perform("create", path, lambda: _RecordedFile(name, path, self))
            self._paths_by_descriptor[file.fileno()] = path
            return io.BufferedWriter(file, 2**16)

        return open_file

    def _wrap_os_open(self, original):
        read = self._wrap(original, "read")

        def open_descriptor(name, flags, *args, **options):
            path = self._find_path(name)
            assert path is None or flags == os.O_RDONLY, f"states.py has no model of the flags {flags}"
            descriptor = read(name, flags, *args, **options)
            self._paths_by_descriptor[descriptor] = path
            return descriptor

        return open_descriptor

    def _wrap_sleep(self, original):
        def sleep(pause_s):
            if current_rank() is None:
                original(pause_s)
            else:
                self.pauses_s.append(pause_s)
                threading.current_thread().paused_s += pause_s

        return sleep

    def _fsync(self, descriptor):
        self.perform("fsync", self._paths_by_descriptor[descriptor], lambda: None)  # Only states.py needs it.


def _read_clock():
    return threading.current_thread().paused_s


class _RecordedFile(io.FileIO):
    def __init__(self, name, path, recorder):
        super().__init__(name, "wb")
        self._path = path
        self._recorder = recorder

    def write(self, data):
        return self._recorder.perform("write", self._path, lambda: io.FileIO.write(self, data), data=bytes(data))

    def close(self):
        if not self.closed:
            super().close()  # As on NFS, a failed close() still releases the descriptor.
            self._recorder.perform("close", self._path, lambda: None)
