"""Finding a name that nothing has yet, so that setting a file aside never overwrites another."""

import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path

from decent.files import reading


def find_free_path(directory: Path, stem: str, suffix: str = "") -> Path:
    """Return the first of STEM, STEM-2, STEM-3 and so on, each followed by the suffix, that does not exist."""
    return next(path for path in _number(directory, stem, suffix) if not reading.exists(path, follow_symlinks=False))


def suggest_free_path(directory: Path, stem: str) -> Path:
    """Return a path like find_free_path(), but only for advice: one that cannot be examined counts as free."""
    return next(path for path in _number(directory, stem, "") if not os.path.lexists(path))


def _number(directory: Path, stem: str, suffix: str) -> Iterator[Path]:
    yield directory / f"{stem}{suffix}"
    yield from (directory / f"{stem}-{number}{suffix}" for number in count(2))
