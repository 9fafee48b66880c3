"""Tells a machine with other code which side differs, and what to do. The hash in RunFacts decides that it differs."""

import functools
import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from decent.run.elastic import PROGRAM_PACKAGES, hash_sources

_PROGRAM_PATHS = ("train.py", *PROGRAM_PACKAGES, *(f"{name}.py" for name in PROGRAM_PACKAGES))
_MAX_NAMED_FILES = 3


class Version(NamedTuple):
    """The state of a machine's checkout when its command started."""

    commit: str = ""  # It is empty if the program is not a git checkout.
    changes: Mapping[str, str] = {}  # a hash of each source file that differs from the commit, by its path


@functools.cache
def running_version() -> Version:
    """Return the version of this program. The first call counts, because the checkout may change later."""
    return find_version(Path(__file__).resolve().parents[2])


def running_commit() -> str:
    return running_version().commit


def find_version(root: Path) -> Version:
    """Return the version of the program in `root`."""
    if not (root / ".git").exists():
        return Version()

    def git(*arguments: str) -> str:
        output = subprocess.check_output(["git", *arguments], cwd=root, stderr=subprocess.DEVNULL)
        return output.decode(errors="replace")

    with suppress(OSError, subprocess.CalledProcessError):
        commit = git("rev-parse", "--short=12", "HEAD").strip()
        edited = git("diff", "--name-only", "-z", "HEAD", "--", *_PROGRAM_PATHS)
        added = git("ls-files", "--others", "--exclude-standard", "-z", "--", *_PROGRAM_PATHS)

        names = [name for name in (edited + added).split("\0") if name.endswith(".py")]
        changes = {name: hash_sources([root / name]) if os.path.isfile(root / name) else "removed" for name in names}
        return Version(commit=commit, changes=changes)
    return Version()


def explain_difference(local: Version, first: Version) -> str:
    """Return one line on how this machine's code differs from the first machine's, and how to make it the same."""
    differing = sorted(
        name for name in {*local.changes, *first.changes} if local.changes.get(name) != first.changes.get(name)
    )
    changed_there = [name for name in differing if name in first.changes]
    changed_here = [name for name in differing if name not in first.changes]

    facts = []
    remedies = []
    if not first.commit:
        facts.append("the first machine's is not a git checkout")
        remedies.append("install the same version as its owner, with any files that were changed there")
    else:
        if changed_here:
            facts.append(f"this machine has changed {_name_files(changed_here)}")
            remedies.append("set that aside with `git stash --include-untracked -- '*.py'`")
        if not local.commit:
            facts.append(f"the run uses commit {first.commit}, and this machine has no git checkout")
            remedies.append(f"clone the repository and run `git checkout {first.commit}` there")
        elif local.commit != first.commit:
            facts.append(f"the run uses commit {first.commit}, and this machine {local.commit}")
            remedies.append(f"run `git fetch && git checkout {first.commit}`")
        if changed_there:
            facts.append(f"the first machine had uncommitted changes to {_name_files(changed_there)} at its start")
            remedies.append("get those from its owner")

    if not facts:
        facts.append("git shows no difference, so it is in a file that git ignores")
        remedies.append("compare `git status --ignored` on both machines")
    return (
        f"the run has another version of this program: {'; '.join(facts)}. "
        f"To join it, {', '.join(remedies)}, and repeat this command"
    )


def _name_files(names: Sequence[str]) -> str:
    n_more = len(names) - _MAX_NAMED_FILES
    named = ", ".join(names[:_MAX_NAMED_FILES])
    return f"{named} and {n_more} more" if n_more > 0 else named
