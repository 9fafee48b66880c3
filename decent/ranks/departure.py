"""Finding out whether all ranks have left a loop at the same place, as with a `break` that only some may take.

No collective can ask that, because a rank that stays may be blocked in another one, which waits for the rank that has
left. So the question goes over the failure detector's links, whose thread answers it:

    a rank that has left    repeats "left at PLACE", until it has heard the same from all
    any other rank          answers "stayed", once it is beyond that place

Until a rank leaves, nothing is sent.
"""

import json
import time
from contextlib import suppress
from typing import Any, NamedTuple, cast

import torch.distributed as dist

from decent.ranks import groups
from decent.ranks.detection.noticeboard import Noticeboard
from decent.ranks.waiting import CHECK_INTERVAL_S, waits_are_aborted

_LEFT_AT = b"left at "
_STAYED = b"stayed"


class _Place(NamedTuple):
    """How far a rank has come in the loop. A later place compares as greater."""

    step: int  # the number of steps done
    n_marks: int  # since then
    n_collectives: int  # on host memory, since the last mark; these are the program's own


class Departure:
    """One rank's place in a loop. All ranks must mark the same places between two steps."""

    def __init__(self, noticeboard: Noticeboard, *, n_ranks: int, step: int) -> None:
        self._noticeboard = noticeboard
        self._n_peers = n_ranks - 1
        self._may_answer = True
        self._last_mark = _Place(step, 0, _count_collectives())  # with all collectives that precede it
        noticeboard.listen(self._answer)

    def mark(self, step: int) -> None:
        """Note that this rank has passed another place, after `step` steps."""
        n_marks = self._last_mark.n_marks + 1 if step == self._last_mark.step else 0
        self._last_mark = _Place(step, n_marks, _count_collectives())

    def leave(self, timeout_s: float) -> bool:
        """Leave the loop here, and return whether all other ranks do. It waits only for those that are behind."""
        self._may_answer = False
        notice = _LEFT_AT + json.dumps(self._find_place()).encode()
        deadline_s = time.monotonic() + timeout_s

        while time.monotonic() < deadline_s and not waits_are_aborted():
            self._noticeboard.post(notice)
            heard = self._noticeboard.read()
            if heard.has_left or any(other != notice for other in heard.latest.values()):
                return False
            if len(heard.latest) == self._n_peers:
                return True
            time.sleep(CHECK_INTERVAL_S)
        return False

    def close(self) -> None:
        self._noticeboard.listen(None)

    def _find_place(self) -> _Place:
        mark = self._last_mark
        return mark._replace(n_collectives=_count_collectives() - mark.n_collectives)

    def _answer(self, notice: bytes) -> None:
        """Tell a rank that has left if this one has gone on. The failure detector's thread calls this."""
        if not self._may_answer or not notice.startswith(_LEFT_AT) or waits_are_aborted():
            return

        with suppress(ValueError, TypeError):  # The notice is unreadable.
            if self._find_place() > _Place(*json.loads(notice.removeprefix(_LEFT_AT))):
                self._may_answer = False
                self._noticeboard.post(_STAYED)


def _count_collectives() -> int:
    """Return how many collectives this rank has begun in the group for host memory, which on CPUs is the default."""
    group = groups.cpu_group or dist.group.WORLD
    return cast(Any, group)._get_sequence_number_for_group() if group else 0
