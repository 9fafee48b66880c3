"""Short notices between ranks that cannot use their process groups, such as the survivors of a failure.

A notice is sent over the failure detector's links (keepalive.py). It replaces its sender's previous one.
"""

import threading
from collections.abc import Callable
from typing import NamedTuple

PREFIX = b"notice "  # tells a notice from the failure detector's own lines


class Notices(NamedTuple):
    """What this rank has heard from the others so far."""

    latest: dict[int, bytes]  # by rank
    has_left: frozenset[int]  # the ranks whose links have ended
    has_died: frozenset[int]  # those of them whose processes have certainly ended, unlike those of a silent node


class Noticeboard:
    """Each other rank's latest notice. The failure detector's thread fills it in."""

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._latest: dict[int, bytes] = {}
        self._was_silent: dict[int, bool] = {}  # of each link that has ended
        self._lock = threading.Lock()
        self._listener: Callable[[bytes], None] | None = None

    def listen(self, listener: Callable[[bytes], None] | None) -> None:
        """Have the failure detector's thread call a function with every notice, in place of the previous function."""
        self._listener = listener

    def post(self, notice: bytes) -> None:
        """Send one short line to all ranks that can still be reached, without blocking."""
        self._send(PREFIX + notice)

    def read(self) -> Notices:
        with self._lock:
            has_died = frozenset(rank for rank, was_silent in self._was_silent.items() if not was_silent)
            return Notices(dict(self._latest), has_left=frozenset(self._was_silent), has_died=has_died)

    def record_line(self, rank: int, line: bytes) -> None:
        notice = line.removeprefix(PREFIX)
        with self._lock:
            self._latest[rank] = notice
        if listener := self._listener:
            listener(notice)

    def record_end(self, rank: int, *, was_silent: bool) -> None:
        with self._lock:
            self._was_silent[rank] = was_silent
