"""Finding the worker on which a NaN began, from the reports that the ranks send when they fail.

Gossip passes a NaN on only with the next update, so the worker with the faulty GPU has a NaN loss one step before its
peers. An all-reduce spreads a NaN in a gradient at once, so islands can show only the node, and DDP not even that.
"""

from collections.abc import Mapping, Sequence

from decent.ranks.detection.diagnosis import ExitReason, Report
from decent.ranks.detection.liveness import LossHistory
from decent.ranks.networking.store import name_ranks
from decent.run.reporting.divergence import ExplosionAlarm


def read_loss_history(alarm: ExplosionAlarm) -> LossHistory:
    watch = alarm.watch
    return LossHistory(watch.last_finite_step, is_next_non_finite=watch.last_finite_step < watch.step)


def find_first_ranks(reports: Mapping[int, Report], machine_names: Sequence[str]) -> list[int]:
    """Return the one rank, or the ranks of one node, whose loss was not finite in a step in which all others' was."""
    if len(reports) != len(machine_names):  # A rank that has not answered may have been earlier.
        return []

    last_finite_step = min(report.last_finite_step for report in reports.values())
    earliest = [rank for rank in sorted(reports) if reports[rank].last_finite_step == last_finite_step]
    if len(earliest) == len(reports) or not all(reports[rank].is_next_non_finite for rank in earliest):
        return []

    nodes = {machine_names[rank] for rank in earliest}
    singles_out_a_node = len(nodes) == 1 and nodes != set(machine_names)
    return earliest if len(earliest) == 1 or singles_out_a_node else []


def name_first_ranks(message: str, reports: Mapping[int, Report], machine_names: Sequence[str]) -> str:
    """Return the message about a NaN, beginning with where and when it began if that is certain."""
    ranks = find_first_ranks(reports, machine_names)
    if not ranks:
        return message

    first = reports[ranks[0]]
    if first.reason is ExitReason.NON_FINITE_LOSS:  # That rank knows best which checkpoint is sound.
        message = first.message
    step = first.last_finite_step + 1
    return f"starting with {name_ranks(ranks)} on {machine_names[ranks[0]]} in step {step}, {message}"
