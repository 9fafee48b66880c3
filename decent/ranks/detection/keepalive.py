"""One idle TCP connection between every two ranks, which tells each of them when the other is gone.

The connections of a process group cannot serve for this: they are opaque, and may be clogged with parameters. A link
is idle until a rank says why it is leaving, and what it still does before that. The kernel closes the link when the
process dies, and keepalive probes break it when the node goes silent.
"""

import os
import secrets
import selectors
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakSet

from decent.errors import PeerError
from decent.ranks.networking.network import NETWORK_ADVICE, listening_address
from decent.ranks.networking.sockets import fail_after_silence
from decent.ranks.networking.store import AskAll, name_ranks

CONNECT_TIMEOUT_S = 60  # All ranks start to connect at the same moment, right after the rendezvous.
RANK_BYTES = 4  # A rank introduces itself with its number, and with the ticket that its peer has put into the store.
MAX_LINE_BYTES = 2**16

_all_links: WeakSet[socket.socket] = WeakSet()


class Received(NamedTuple):
    rank: int
    line: bytes


class Closed(NamedTuple):
    rank: int
    was_silent: bool  # The node stopped responding, as opposed to closing the connection.


class _Endpoint(NamedTuple):
    address: str
    port: int
    ticket: str


class Links:
    """This rank's connections to all others. Creating them is a collective; the listening port is closed afterward."""

    def __init__(self, rank: int, world_size: int, ask_all: AskAll, *, silence_limit_s: float) -> None:
        self._sockets: dict[int, socket.socket] = {}
        if world_size == 1:
            return

        address = listening_address()
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        ticket = secrets.token_hex(16)
        with socket.create_server((address, 0), family=family, backlog=max(128, world_size)) as server:
            endpoints = [_Endpoint(*fields) for fields in ask_all("link", [address, server.getsockname()[1], ticket])]
            with ThreadPoolExecutor(32) as threads:  # Each connection takes a round trip.
                links = threads.map(lambda peer: _connect(rank, peer, endpoints[peer]), range(rank))
                self._sockets = dict(enumerate(links))
            self._sockets |= _accept(server, set(range(rank + 1, world_size)), ticket)

        for link in self._sockets.values():
            link.settimeout(None)
            fail_after_silence(link.fileno(), silence_limit_s)
            _all_links.add(link)

    def send(self, line: bytes) -> None:
        """Send a short line to all ranks that can still be reached, without blocking."""
        for link in self._sockets.values():
            with suppress(OSError):
                link.send(line + b"\n", socket.MSG_DONTWAIT)

    def close(self) -> None:
        """Close our direction of every link. Lines from other ranks still arrive."""
        for link in self._sockets.values():
            with suppress(OSError):
                link.shutdown(socket.SHUT_WR)

    def events(self) -> Iterator[Received | Closed]:
        """Yield what happens on the links, blocking in between, until all of them are closed."""
        buffers = dict.fromkeys(self._sockets, b"")

        with selectors.DefaultSelector() as selector:
            for rank, link in self._sockets.items():
                selector.register(link, selectors.EVENT_READ, rank)

            while selector.get_map():
                for key, _ in selector.select():
                    rank = key.data
                    data, was_silent = _receive(self._sockets[rank])
                    if not data:
                        selector.unregister(key.fileobj)
                        self._sockets[rank].close()
                        yield Closed(rank, was_silent)
                        continue

                    *lines, rest = (buffers[rank] + data).split(b"\n")
                    buffers[rank] = rest[:MAX_LINE_BYTES]
                    yield from (Received(rank, line) for line in lines)


def _connect(rank: int, peer: int, endpoint: _Endpoint) -> socket.socket:
    try:
        link = socket.create_connection((endpoint.address, endpoint.port), CONNECT_TIMEOUT_S)
        link.sendall(rank.to_bytes(RANK_BYTES) + endpoint.ticket.encode())
    except OSError as error:
        raise PeerError(
            f"at startup: cannot reach rank {peer} at {endpoint.address} ({error.strerror or error}); "
            f"if it is running, {NETWORK_ADVICE}"
        ).without_answer_from([peer]) from error
    return link


def _accept(server: socket.socket, peers: set[int], ticket: str) -> dict[int, socket.socket]:
    """Return a connection from each of these ranks. Connections from anything else are dropped."""
    links: dict[int, socket.socket] = {}
    deadline_s = time.monotonic() + CONNECT_TIMEOUT_S
    server.settimeout(1)

    while missing := peers - links.keys():
        if time.monotonic() > deadline_s:
            raise PeerError(
                f"at startup: no connection from {name_ranks(missing)}; if all are running, {NETWORK_ADVICE}"
            ).without_answer_from(missing)

        with suppress(OSError):
            link, _ = server.accept()
            link.settimeout(CONNECT_TIMEOUT_S / 4)
            hello = link.recv(RANK_BYTES + len(ticket))
            peer = int.from_bytes(hello[:RANK_BYTES])
            has_ticket = secrets.compare_digest(hello[RANK_BYTES:], ticket.encode())
            if has_ticket and peer in missing:
                links[peer] = link
            else:
                link.close()
    return links


def _receive(link: socket.socket) -> tuple[bytes, bool]:
    """Return the next bytes, which are empty at the end, and whether the end came from silence."""
    try:
        return link.recv(MAX_LINE_BYTES), False
    except ConnectionError:
        return b"", False
    except OSError:  # a timeout, or no route to the host
        return b"", True


def _close_in_child() -> None:
    """Keep a forked child, such as a DataLoader worker, from holding the links open after its parent has died."""
    for link in _all_links:
        link.close()


os.register_at_fork(after_in_child=_close_in_child)
