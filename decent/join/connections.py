"""The ends of the TCP connections that torch.distributed has opened."""

import os
import socket
from contextlib import suppress
from typing import NamedTuple

from decent.ranks.networking.sockets import Inodes


class Ends(NamedTuple):
    local_port: int
    peer_address: str
    peer_port: int


def list_connections(sockets: Inodes) -> list[Ends]:
    """Return the ends of the TCP connections among these sockets."""
    connections = []
    for fd in sockets:
        with suppress(OSError), socket.socket(fileno=os.dup(fd)) as connection:  # It may listen, or be closed by now.
            if connection.family in (socket.AF_INET, socket.AF_INET6):
                peer_address, peer_port, *_ = connection.getpeername()
                connections.append(Ends(connection.getsockname()[1], peer_address, peer_port))
    return connections
