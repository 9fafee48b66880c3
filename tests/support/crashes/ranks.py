"""Threads that play the ranks. One runs at a time, up to its next collective, so every run has the same order."""

import threading
from dataclasses import dataclass

from decent.ranks.world import World


class Hang(Exception):
    """A rank waits in a collective for one that has ended."""


class RankThread(threading.Thread):
    """A rank.

    Attributes:
        result: what its function has returned or raised.
        message: what it sends while it waits.
        paused_s: its clock, which only pauses advance: its own, and those that it waits for in a collective.
    """

    def __init__(self, rank, function):
        super().__init__(daemon=True)
        self.rank = rank
        self.result = None
        self.message = None
        self.paused_s = 0
        self._function = function
        self._answer = None
        self._may_run = threading.Semaphore(0)
        self._has_paused = threading.Semaphore(0)

    def run(self):
        self._may_run.acquire()
        try:
            self.result = self._function(self.rank)
        except Exception as error:
            self.result = error
        self._has_paused.release()

    def all_gather(self, message):
        self.message = message
        self._has_paused.release()
        self._may_run.acquire()
        if None in self._answer:
            raise Hang
        return self._answer

    def advance(self, answer):
        """Answer this rank's collective, and return when it has reached the next one or its end."""
        self.message = None
        self._answer = answer
        self._may_run.release()
        self._has_paused.acquire()


@dataclass(frozen=True)
class ThreadWorld(World):
    def _all_gather_bytes(self, message):
        return threading.current_thread().all_gather(message)

    def broadcast(self, value, source):
        return self.all_gather(value)[source]


def current_rank():
    """Return the rank that this thread plays, or None."""
    return getattr(threading.current_thread(), "rank", None)


def run_ranks(function, order):
    """Return function(rank), or the exception that it has raised, by rank. The ranks take turns in the given order."""
    threads = [RankThread(rank, function) for rank in sorted(order)]
    for thread in threads:
        thread.start()

    running = list(order)
    while running:
        messages = [thread.message for thread in threads]
        paused_s = max(thread.paused_s for thread in threads)
        for rank in running:
            threads[rank].paused_s = paused_s
            threads[rank].advance(messages)
        running = [rank for rank in order if threads[rank].message is not None]
    return [thread.result for thread in threads]
