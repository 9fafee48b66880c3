"""The machines that have to wait outside the run, because they spoil its rounds or because its owner says so.

A wait follows from the machine's *cost*: the time for which nobody trained at its last entry and at its last drop.

    the run   trains | entry | trains with it | drop | trains without it | entry | ...
    machine                  |      stay      | waits                    |

Its first fault is an accident, and so is one after a stay of COST_FACTOR times its cost. After any other, it waits for
the rest of that time. Either way, the run trains several times as long as this machine makes it stand still.

For example, an entry of 100 s and a drop of 80 s cost 3 minutes. A machine that drops again after a stay of 4 minutes
waits 5 * 3 - 4 = 11 minutes. A wait lasts at least MIN_WAIT_S, and has no upper limit. A NaN is never an accident.
The faults are forgotten when the first machine's command ends.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from pydantic import BaseModel

from decent.join.lobby import Remark, Visitor

COST_FACTOR = 5
MIN_WAIT_S: float = 120


class Exclusion(BaseModel, frozen=True):
    """The reason why a machine has to wait outside, and for how much longer."""

    cause: Remark
    remaining_s: float | None = None  # None means until the owner lets it in.

    def describe(self) -> str:
        """Return a clause that follows "waits outside"."""
        if self.remaining_s is None:
            return f"until it is let in again: {self.cause}"
        return f"for {math.ceil(self.remaining_s / 60)} min: {self.cause}"


@dataclass
class _Record:
    visitor: Visitor
    cause: str = ""  # of its last fault
    entry_s: float = 0
    drop_s: float = 0
    stay_s: float = 0  # for which it has trained since its last fault
    n_exclusions: int = 0
    until_s: float = -math.inf  # the end of its last wait
    is_put_out: bool = False

    @property
    def cost_s(self) -> float:
        return self.entry_s + self.drop_s

    @property
    def has_recent_fault(self) -> bool:
        return bool(self.cause) and self.stay_s <= COST_FACTOR * self.cost_s


class Quarantine:
    """The first machine's memory of faults, by machine id. Its agent writes, and the status port's threads read."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._records: dict[str, _Record] = {}

        # The last progress, the machines that made it, and those that have had a fault since.
        self._progress_s = clock()
        self._member_ids: set[str] = set()
        self._dropped_ids: set[str] = set()

    def record_progress(self, members: Sequence[Visitor]) -> None:
        """Note that these machines train. The time since the last call was an entry, a drop, or a part of a stay."""
        elapsed_s = self._clock() - self._progress_s
        for machine_id in self._dropped_ids:
            self._records[machine_id].drop_s = elapsed_s

        for member in members:
            if member.machine_id in self._dropped_ids:
                continue
            if member.machine_id in self._member_ids:
                self._record_of(member).stay_s += elapsed_s
            else:
                self._record_of(member).entry_s = elapsed_s

        self._progress_s += elapsed_s
        self._member_ids = {member.machine_id for member in members}
        self._dropped_ids = set()

    def excuse_standstill(self) -> None:
        """Charge the time since the last progress to nobody, because the first machine has held up the run."""
        self._progress_s = self._clock()

    def record_fault(self, visitor: Visitor, cause: str, *, is_lasting: bool = False) -> None:
        """Note that a machine has interrupted the run, and begin its wait unless that was an accident.

        Args:
            is_lasting: whether it is known to be no accident, so that no stay makes up for it.
        """
        now_s = self._clock()
        record = self._record_of(visitor)
        record.drop_s = max(record.drop_s, now_s - self._progress_s)  # This drop is not over yet.
        if is_lasting or record.has_recent_fault:
            credit_s = 0 if is_lasting else record.stay_s
            record.until_s = now_s + max(MIN_WAIT_S, COST_FACTOR * record.cost_s - credit_s)
            record.n_exclusions += 1

        record.cause = cause
        record.stay_s = 0
        self._dropped_ids.add(visitor.machine_id)

    def put_out(self, visitor: Visitor) -> None:
        record = self._record_of(visitor)
        record.is_put_out = True
        record.n_exclusions += 1

    def let_in(self, visitor: Visitor) -> None:
        """End a machine's wait, whatever its reason, and forget its faults."""
        self._records[visitor.machine_id] = _Record(visitor, n_exclusions=self.count_exclusions(visitor.machine_id))

    def exclusion(self, machine_id: str) -> Exclusion | None:
        record = self._records.get(machine_id)
        if record is None:
            return None
        if record.is_put_out:
            return Exclusion(cause="the first machine's owner has put it out")

        remaining_s = record.until_s - self._clock()
        return Exclusion(cause=record.cause, remaining_s=remaining_s) if remaining_s > 0 else None

    def count_exclusions(self, machine_id: str) -> int:
        record = self._records.get(machine_id)
        return record.n_exclusions if record else 0

    def recent_fault(self, machine_id: str) -> str:
        """Return the cause of a machine's last fault, or "" if its stay since then has made up for that."""
        record = self._records.get(machine_id)
        return record.cause if record and record.has_recent_fault else ""

    def machines(self) -> list[Visitor]:
        """Return the machines that have been put out, or have a recent fault."""
        records = list(self._records.values())
        return [record.visitor for record in records if record.is_put_out or record.has_recent_fault]

    def _record_of(self, visitor: Visitor) -> _Record:
        record = self._records.setdefault(visitor.machine_id, _Record(visitor))
        record.visitor = visitor
        return record
