"""The invariants of the save that follows a signal, judged from its journal. SLURM kills the job after 30 s."""

import errno
from os.path import basename, dirname

from decent.run.checkpoint.format import INDEX, checkpoint_name
from tests.support.crashes.recorder import Extent
from tests.support.crashes.saves import PERMANENT_EVERY

MAX_PAUSES_S = 17  # the retries of one write, and the wait for the room of removed files

LATE_STATE = "an attempt at the whole checkpoint precedes the early state"
LONG_PAUSES = f"the pauses before a disk's first complete state exceed {MAX_PAUSES_S} s"


def check_deadline(cluster, save, fault, operations):
    """Yield the invariants that a save has broken."""
    allows_early_state = cluster.gossips and save.step % PERMANENT_EVERY != 0
    if allows_early_state and not _puts_early_state_first(save.step, fault, operations):
        yield LATE_STATE
    if measure_pauses_s(save.step, operations) > MAX_PAUSES_S:
        yield LONG_PAUSES


def measure_pauses_s(step, operations):
    """Return the longest that pauses have kept any disk from a complete state of a step, which it then keeps.

    Pauses that ranks take at the same time count once. A disk that ends without such a state does not count.
    """
    names = {checkpoint_name(step), checkpoint_name(step, emergency=True)}
    complete = {}  # for each disk, the names of its checkpoints of that step that have an index
    since_s = {}

    for operation in operations:
        name = _checkpoint_of_index(operation)
        if name not in names:
            continue

        on_disk = complete.setdefault(operation.disk, set())
        if operation.kind == "rename":
            on_disk.add(name)
            since_s.setdefault(operation.disk, operation.paused_s)
        elif operation.kind == "unlink":
            on_disk.discard(name)
        if not on_disk:
            since_s.pop(operation.disk, None)
    return max(since_s.values(), default=0)


def _puts_early_state_first(step, fault, operations):
    """Return whether each disk has the early state before any rank touches the whole checkpoint.

    If a write fails for good, the attempt at that state must suffice.
    """
    whole = checkpoint_name(step)
    early = checkpoint_name(step, emergency=True)
    may_fail = fault is not None and (fault.extent is not Extent.ONCE or fault.error_number != errno.EIO)

    served_disks = set()
    for operation in operations:
        names = [] if operation.kind == "log" else operation.path.split("/")
        if whole in names and operation.disk not in served_disks:
            return False

        completes_it = operation.kind == "rename" and _checkpoint_of_index(operation) == early
        if completes_it or (may_fail and early in names):
            served_disks.add(operation.disk)
    return True


def _checkpoint_of_index(operation):
    """Return the name of the checkpoint on whose index an operation has succeeded, or None."""
    is_on_index = basename(operation.path) == INDEX and not operation.has_failed
    return basename(dirname(operation.path)) if is_on_index else None
