"""The one rule for reading: an error of the file system is no evidence about a file.

A network file system may fail for a few seconds, so a read is repeated. If the error lasts, it is raised, and never
taken for a missing file or an empty directory. pathlib does the latter: Path.glob, Path.exists and Path.is_dir hide
errors. Whatever deletes, sets aside or starts anew must use these functions instead.
"""

import errno
import hashlib
import os
import stat
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

RETRY_PAUSES_S = (0.2, 1, 5)

# These errors are answers about the path, which a second attempt would only repeat.
_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
FINAL_ERRORS = (*_ABSENT, errno.EACCES, errno.EPERM, errno.EISDIR, errno.ENAMETOOLONG, errno.EINVAL)

_may_retry = ContextVar("may_retry", default=True)


def read_with_retries[T](path: Path, read: Callable[[Path], T]) -> T:
    """Return read(path), which is repeated after an error that may pass. An OSError that is raised names its file."""
    pauses_s = list(RETRY_PAUSES_S) if may_retry() else []
    while True:
        try:
            return read(path)
        except OSError as error:
            if error.errno and not error.filename:  # Only opening a file names it, and reading it does not.
                error.filename = str(path)
            if error.errno in FINAL_ERRORS or not pauses_s:
                raise
        time.sleep(pauses_s.pop(0))


@contextmanager
def without_retries() -> Generator[None]:
    """Make this thread's reads and writes raise their first error, for code that only looks, or will try again."""
    token = _may_retry.set(False)
    try:
        yield
    finally:
        _may_retry.reset(token)


def may_retry() -> bool:
    """Return whether this thread is outside without_retries()."""
    return _may_retry.get()


def read_bytes(path: Path) -> bytes:
    return read_with_retries(path, Path.read_bytes)


def read_if_accessible(path: Path) -> bytes | None:
    """Return the contents of a file that one can do without, or None if it is missing, or not for this user to read."""
    with _suppress_errno(FINAL_ERRORS):
        return read_bytes(path)
    return None


def read_sha256(path: Path) -> str:
    return read_with_retries(path, _hash_file)


def load_with_retries[T](path: Path, load: Callable[[Path], T]) -> T:
    """Return load(path), for a function such as torch.load, which may report a failed read as a damaged file.

    Its error counts only if it recurs after the whole file has been read without one. Otherwise this raises an OSError.
    """

    def load_or_find_cause(path: Path) -> T:
        with suppress(Exception):
            return load(path)

        _hash_file(path)
        try:
            return load(path)
        except OSError as error:
            if error.errno == errno.EINVAL:  # torch.load seeks to a negative offset in a truncated file.
                raise ValueError("the file is truncated") from None
            raise

    return read_with_retries(path, load_or_find_cause)


def list_directory(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the sorted entries whose names match a glob pattern. A directory that does not exist has none."""
    names = []
    with _suppress_errno(_ABSENT):
        names = read_with_retries(directory, os.listdir)
    return [directory / name for name in sorted(names) if fnmatchcase(name, pattern)]


def exists(path: Path, *, follow_symlinks: bool = True) -> bool:
    return _read_mode(path, follow_symlinks=follow_symlinks) is not None


def is_accessible(path: Path, *, follow_symlinks: bool = True) -> bool:
    """Return whether a path exists, in a directory that this user may enter."""
    with _suppress_errno(FINAL_ERRORS):
        return exists(path, follow_symlinks=follow_symlinks)
    return False


def is_file(path: Path, *, follow_symlinks: bool = True) -> bool:
    return stat.S_ISREG(_read_mode(path, follow_symlinks=follow_symlinks) or 0)


def is_directory(path: Path, *, follow_symlinks: bool = True) -> bool:
    return stat.S_ISDIR(_read_mode(path, follow_symlinks=follow_symlinks) or 0)


def is_link(path: Path) -> bool:
    return stat.S_ISLNK(_read_mode(path, follow_symlinks=False) or 0)


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _read_mode(path: Path, *, follow_symlinks: bool) -> int | None:
    """Return the type and the permissions of a file, or None if the file system says that there is no such file."""
    with _suppress_errno(_ABSENT):
        return read_with_retries(path, partial(os.stat, follow_symlinks=follow_symlinks)).st_mode
    return None


@contextmanager
def _suppress_errno(numbers: tuple[int, ...]) -> Generator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in numbers:
            raise
