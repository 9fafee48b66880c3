"""The copy of the sources that `decent join` and its workers run. decent/files/snapshot.py loads it.

A SLURM job copies the same files. It may have no Python outside a container, so scripts/common/code_copy.sh repeats
this selection, and a test holds the two equal.
"""

import os
import shutil
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path

from decent.files.snapshot import Snapshot, python_arguments

_MAX_SOURCE_ENTRIES = 2000  # A larger directory holds an environment, or a corpus of source code.


@contextmanager
def frozen_sources(root: Path, directory: Path) -> Generator[None]:
    """Copy the sources of the program in `root` to an empty directory, and import from there during the block."""
    snapshot = Snapshot(directory)
    package = Path(__file__).parents[1]  # An installed package is not inside the program, but around it.
    for source in {*list_sources(root), *list_sources(package)}:
        copy = Path(snapshot.copy_of(source))
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy)

    with snapshot.installed():
        yield


def worker_arguments(script: Path, *, spare_arguments: str = "") -> list[str]:
    """Return the arguments with which Python runs a script as a worker, on the same sources as this process."""
    return [*python_arguments(Path(__file__).with_name("start.py")), spare_arguments, str(script)]


def list_sources(root: Path) -> Iterator[Path]:
    """Yield the Python files and each pyproject.toml in `root` and in its source directories."""
    pending = [root]
    while pending:
        for path in _list_entries(pending.pop()):
            is_code = path.suffix == ".py" or path.name == "pyproject.toml"
            if is_code and path.is_file() and os.access(path, os.R_OK):
                yield path
            elif path not in (root / "log", root / "tests") and _is_source_directory(path):
                pending.append(path)


def _is_source_directory(path: Path) -> bool:
    if not path.is_dir() or path.name.startswith(".") or (path / "pyvenv.cfg").exists():
        return False
    if path.is_symlink() and path.parent.resolve().is_relative_to(path.resolve()):
        return False  # The link leads back up.
    if (path / "__init__.py").is_file():
        return True
    if path.is_symlink():  # It may lead to a whole scratch disk with a stray script at its top.
        return _holds_modules(path.rglob("*"))
    return _holds_modules(path.glob("*")) or _holds_modules(path.rglob("*"))


def _holds_modules(entries: Iterable[Path]) -> bool:
    """Return whether there are few entries, and a Python file among them."""
    first = list(islice(entries, _MAX_SOURCE_ENTRIES))
    return len(first) < _MAX_SOURCE_ENTRIES and any(path.suffix == ".py" for path in first)


def _list_entries(directory: Path) -> list[Path]:
    with suppress(OSError):  # Python could not import from it either.
        return list(directory.iterdir())
    return []
