"""Messages between the ranks of a pair, arranged so that an exchange waits for as few round trips as possible.

gloo sends a message only once the receiver has announced room for it, which doubles its latency. So under gloo, all
receives of an exchange are posted at its start, and their announcements cross the link together:

    round trips   0             1/2                1                     3/2
    int8          announce      bounds, momentum   parameters            done
    other codecs  announce      all data           done

NCCL needs no announcement, and would deadlock on a receive that is posted ahead of the matching send.
"""

from collections import deque
from collections.abc import Callable

import torch.distributed as dist
from torch import Tensor

from decent.ranks.waiting import as_network_error


class Swap:
    """A message to one rank, and a message of the same size from one rank. Usually that is the same rank.

    Two ranks must create their swaps in the same order, and send them in that order.

    Args:
        allocate: returns the tensor to receive into.
        process_group: a group of all ranks.
    """

    def __init__(
        self, allocate: Callable[[], Tensor], process_group: dist.ProcessGroup, *, to: int, source: int, uses_nccl: bool
    ) -> None:
        self._allocate = allocate
        self._process_group = process_group
        self._to = to
        self._source = source
        self._uses_nccl = uses_nccl
        self._works: list[dist.Work] = []

        if not uses_nccl:
            self._received = allocate()
            with as_network_error():
                self._works.append(process_group.recv([self._received], source, 0))

    def send(self, message: Tensor) -> None:
        """Start sending, and return at once."""
        if self._uses_nccl:
            self._received = self._allocate()
            receive = dist.P2POp(dist.irecv, self._received, self._source, self._process_group)
            send = dist.P2POp(dist.isend, message, self._to, self._process_group)
            self._works = dist.batch_isend_irecv([receive, send])
        else:
            with as_network_error():
                self._works.append(self._process_group.send([message], self._to, 0))

    def wait(self) -> Tensor:
        """Wait for both messages, and return the received one. Call this once."""
        wait_for_all(self._works)
        return self._received


class Pipeline:
    """Limits the number of messages in flight, by finishing the oldest one whenever there are too many."""

    def __init__(self, depth: int) -> None:
        self._depth = depth
        self._unfinished: deque[Callable[[], None]] = deque()
        self._collectives: list[dist.Work] = []

    def add(self, finish: Callable[[], None]) -> None:
        """Add a message that has just been sent. `finish` waits for its counterpart, and uses it."""
        self._unfinished.append(finish)
        if len(self._unfinished) == self._depth:
            self._unfinished.popleft()()

    def wait_at_end(self, collectives: list[dist.Work]) -> None:
        self._collectives += collectives

    def drain(self) -> None:
        """Finish all messages and collectives."""
        while self._unfinished:
            self._unfinished.popleft()()
        wait_for_all(self._collectives)


def wait_for_all(works: list[dist.Work]) -> None:
    with as_network_error():
        for work in works:
            work.wait()  # Exactly once: waiting twice for a gloo send or receive hangs.
