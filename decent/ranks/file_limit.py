"""The limit on open files, which must leave room for a rank's sockets to all of its peers."""

import resource
from collections.abc import Sequence
from contextlib import suppress

# The failure detector holds a socket per peer, and so does every gloo group of all ranks. A run has up to six of those,
# and rank 0 may host the store.
_SOCKETS_PER_PEER = 8
_OWN_FILES = 64  # A worker on a CPU has about 40 open files beside these sockets.
_USUAL_LIMIT = 1024  # NCCL and the user's program keep this many for themselves, if the hard limit allows it.


def raise_file_limit(world_size: int) -> None:
    """Raise this process's soft limit as far as its peers need, within the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _USUAL_LIMIT + _SOCKETS_PER_PEER * (world_size - 1)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)

    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # macOS has a ceiling below the hard limit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def read_file_limit() -> int | None:
    """Return how many files this process may have open, or None if there is no limit."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def explain_low_file_limit(limits: Sequence[int | None]) -> str | None:
    """Return a warning if gloo may run out of files on any rank, given each rank's raised limit."""
    needed = _OWN_FILES + _SOCKETS_PER_PEER * (len(limits) - 1)
    for rank, limit in enumerate(limits):
        if limit is not None and limit < needed:
            return (
                f"Rank {rank} has a hard limit of {limit:,} open files (ulimit -Hn), but each of {len(limits):,} "
                f'workers may need {needed:,}. If the run fails with "Too many open files", have that limit raised'
            )
    return None
