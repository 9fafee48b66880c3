"""The machines that have to wait outside the run, because they spoil its rounds or because its owner says so.

A single fault is an accident, and sending the machine away would cost the others one more restart. From the second on,
the machine waits, for longer each time. Every hour without a fault after that cancels one:

    faults in a row    1    2        3        4         5 or more
    waits for          -    2 min    8 min    32 min    2 h
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from pydantic import BaseModel

from decent.join.lobby import Remark, Visitor

FIRST_WAIT_S: float = 120
WAIT_FACTOR = 4
MAX_WAIT_S: float = 7200
PARDON_S: float = 3600

_FIRST_WAITING_FAULT = 2
_MAX_FAULTS = 6  # Counting further would only delay the pardon.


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
    n_faults: int = 0  # as of until_s
    n_exclusions: int = 0
    until_s: float = -math.inf  # the end of its last wait, or the time of a fault without one
    is_put_out: bool = False


class Quarantine:
    """The first machine's memory of faults, by machine id. Its agent writes, and the status port's threads read."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._records: dict[str, _Record] = {}

    def record_fault(self, visitor: Visitor, cause: str, *, is_lasting: bool = False) -> None:
        """Count a fault against a machine.

        Args:
            is_lasting: whether it is known to be no accident, so that the machine waits even after its first.
        """
        n_faults = max(self.count_faults(visitor.machine_id) + 1, _FIRST_WAITING_FAULT if is_lasting else 1)
        record = self._record_of(visitor)
        record.cause = cause
        record.n_faults = min(n_faults, _MAX_FAULTS)
        record.until_s = self._clock()

        if n_faults >= _FIRST_WAITING_FAULT:
            record.until_s += min(FIRST_WAIT_S * WAIT_FACTOR ** (n_faults - _FIRST_WAITING_FAULT), MAX_WAIT_S)
            record.n_exclusions += 1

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

    def count_faults(self, machine_id: str) -> int:
        """Return how many faults still count against a machine."""
        record = self._records.get(machine_id)
        if record is None or not record.n_faults:
            return 0
        n_pardoned = int(max(0, self._clock() - record.until_s) // PARDON_S)
        return max(0, record.n_faults - n_pardoned)

    def count_exclusions(self, machine_id: str) -> int:
        record = self._records.get(machine_id)
        return record.n_exclusions if record else 0

    def last_cause(self, machine_id: str) -> str:
        """Return the cause of a machine's last fault while that still counts, or ""."""
        return self._records[machine_id].cause if self.count_faults(machine_id) else ""

    def machines(self) -> list[Visitor]:
        """Return the machines that wait outside, or against which a fault counts."""
        records = list(self._records.items())
        return [record.visitor for id_, record in records if record.is_put_out or self.count_faults(id_)]

    def _record_of(self, visitor: Visitor) -> _Record:
        record = self._records.setdefault(visitor.machine_id, _Record(visitor))
        record.visitor = visitor
        return record
