"""Earlier functions for watching the connections between ranks."""

from decent.ranks import liveness
from decent.ranks.sockets import fail_after_silence, open_sockets


def connections() -> set[int]:
    """Return the file descriptors of this process's sockets."""
    return set(open_sockets())


def fail_with_link(sockets: set[int]) -> None:
    """Make these connections fail when the other node goes silent."""
    for fd in sockets:
        fail_after_silence(fd, liveness.LINK_S)


def watch(self: liveness.Liveness, links: set[int]) -> None:
    """Do nothing: Liveness now watches its own connections to all ranks from the start."""
