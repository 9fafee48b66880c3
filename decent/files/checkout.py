"""What git says about a checkout: its commit, the paths that differ from that, and those that it ignores."""

import os
import subprocess
from collections.abc import Set
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

_RECORD_OF_COPY = ".git-state"  # copy_sources.sh writes this in place of .git, with the same two commands.

_COMMIT = "git rev-parse --short=12 HEAD"
_STATUS = "git --no-optional-locks status --porcelain -z --no-renames --untracked-files=normal --ignored=matching"


class Checkout(NamedTuple):
    """The state of a checkout. Its paths are relative to the root, and a directory stands for all that it holds."""

    commit: str = ""  # It is empty without git.
    changed: Set[str] = frozenset()  # edited, removed or new
    ignored: Set[str] = frozenset()

    def ignores(self, name: str) -> bool:
        return _covers(self.ignored, name)

    def has_committed(self, name: str) -> bool:
        """Return whether a file is as in the commit."""
        return not _covers(self.changed, name) and not self.ignores(name)


def read_checkout(root: Path) -> Checkout:
    """Return the state of a checkout, or that with which a copy of its sources was made. It is empty without git."""
    with suppress(OSError, subprocess.CalledProcessError):
        commit, *lines = os.fsdecode(_ask_git(root)).split("\0")
        entries = [(line[:2], line[3:].removesuffix("/")) for line in lines if line]
        changed = {path for status, path in entries if status != "!!"}
        ignored = {path for status, path in entries if status == "!!"}
        return Checkout(commit.strip(), changed, ignored)
    return Checkout()


def _ask_git(root: Path) -> bytes:
    if not (root / ".git").exists():
        return (root / _RECORD_OF_COPY).read_bytes()

    # The first command fails before the first commit, when git already ignores files.
    commit = subprocess.run(_COMMIT.split(), cwd=root, capture_output=True)
    status = subprocess.run(_STATUS.split(), cwd=root, capture_output=True, check=True)
    return commit.stdout + b"\0" + status.stdout


def _covers(paths: Set[str], name: str) -> bool:
    """Return whether a file, or one of the directories above it, is among the paths."""
    return any(path in paths for path in accumulate(name.split("/"), "{}/{}".format))
