"""Tells a machine with other code which side differs, and what to do. The hash in RunFacts decides that it differs."""

from collections.abc import Sequence

from decent.run.code_version import Version

_MAX_NAMED_FILES = 3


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
