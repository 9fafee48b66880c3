"""The limit on open files, which must leave room for a rank's sockets to all of its peers."""

import resource
from contextlib import suppress

# The failure detector holds a socket per peer, and so does every gloo group of all ranks. A run has up to six of those,
# and rank 0 may host the store.
_SOCKETS_PER_PEER = 8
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
