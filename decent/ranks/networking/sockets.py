"""Operations on the TCP connections that torch.distributed opens and does not expose."""

import math
import os
import socket
import stat
from collections.abc import Generator
from contextlib import contextmanager, suppress

Inodes = dict[int, int]  # by file descriptor; an inode tells a socket from a later one with the same descriptor

# The last sign of life can be a second older than an outage, and the first one after it a second later than its end.
PROBE_INTERVAL_S = 1


def open_sockets() -> Inodes:
    """Return all sockets of this process."""
    sockets: Inodes = {}
    for fd in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The descriptor of the listing itself is closed by now.
            status = os.fstat(fd)
            if stat.S_ISSOCK(status.st_mode):
                sockets[fd] = status.st_ino
    return sockets


@contextmanager
def recording_sockets(sockets: Inodes) -> Generator[None]:
    """Add the sockets that are opened during the block to `sockets`."""
    before = open_sockets()
    yield
    sockets.update(open_sockets().items() - before.items())


def fail_after_silence(fd: int, limit_s: float) -> None:
    """Make a connection fail once the other node has been silent for longer than limit_s.

    A node that loses power or its network does not close its connections, and TCP would retry for 15 minutes. The
    kernel answers these keepalive probes, so a process that is merely busy or stopped does not count as silent.

    The limit is exact only for an idle connection. TCP resends data after pauses that double, so a connection with data
    in flight is sure to survive only half of it.
    """
    timeout_s = limit_s + 2.5 * PROBE_INTERVAL_S
    if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux
        options = {"TCP_KEEPIDLE": PROBE_INTERVAL_S, "TCP_USER_TIMEOUT": min(math.ceil(1000 * timeout_s), 2**31 - 1)}
    else:  # macOS can only count unanswered probes.
        options = {"TCP_KEEPALIVE": PROBE_INTERVAL_S, "TCP_KEEPCNT": math.floor(timeout_s / PROBE_INTERVAL_S)}
    options["TCP_KEEPINTVL"] = PROBE_INTERVAL_S
    if not all(hasattr(socket, name) for name in options):
        return

    with suppress(OSError), socket.socket(fileno=os.dup(fd)) as connection:  # Not every socket is a TCP socket.
        for name, value in options.items():
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def shut_down(sockets: Inodes) -> None:
    """Shut down the connections among these sockets that are still open, so that calls waiting on them fail."""
    for fd, inode in list(sockets.items()):
        with suppress(OSError):
            if os.fstat(fd).st_ino != inode:
                continue
            with socket.socket(fileno=os.dup(fd)) as connection:
                connection.getpeername()  # raises for a listening socket, which gloo must keep
                connection.shutdown(socket.SHUT_RDWR)
