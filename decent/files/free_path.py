"""Finding a name that nothing has yet, so that setting a file aside never overwrites another."""

from itertools import count
from pathlib import Path

from decent.files import reading


def find_free_path(directory: Path, stem: str, suffix: str = "") -> Path:
    """Return the first of STEM, STEM-2, STEM-3 and so on, each followed by the suffix, that does not exist."""
    names = (f"{stem}{suffix}" if number == 1 else f"{stem}-{number}{suffix}" for number in count(1))
    return next(directory / name for name in names if not reading.exists(directory / name, follow_symlinks=False))
