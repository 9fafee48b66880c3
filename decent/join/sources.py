"""The copy of the sources that `decent join` and its workers run. decent/files/snapshot.py loads it."""

import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from decent.files.snapshot import Snapshot, python_arguments


@contextmanager
def frozen_sources(root: Path, directory: Path) -> Generator[None]:
    """Copy the sources of the program in `root` to an empty directory, and import from there during the block."""
    snapshot = Snapshot(directory)
    package = Path(__file__).parents[1]  # An installed package is not inside the program, but around it.

    for source in sorted([root, package]):  # The outer one comes first, and its copy may include the other.
        if Path(snapshot.copy_of(source)).exists():
            continue
        command = ["bash", package / "files/copy_sources.sh", snapshot.copy_of(source)]
        copying = subprocess.run(command, cwd=source, capture_output=True, text=True, errors="replace")
        if copying.returncode != 0:
            cause = copying.stderr.partition("\n")[0]
            raise ValueError(f"join cannot copy its code ({cause}): free space in log_dir, or pass another one")

    with snapshot.installed():
        yield


def worker_arguments(script: Path, *, spare_arguments: str = "") -> list[str]:
    """Return the arguments with which Python runs a script as a worker, on the same sources as this process."""
    return [*python_arguments(Path(__file__).with_name("start.py")), spare_arguments, str(script)]
