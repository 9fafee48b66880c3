"""decent/ranks/detection/diagnosis.py: which cause follows from which reports."""

import json
from typing import NamedTuple

import pytest

from decent.errors import PeerError, SetupError
from decent.ranks.detection.diagnosis import Evidence, ExitReason, Report, diagnose
from decent.ranks.detection.nccl_errors import NcclError

STEP = 7  # in which rank 0 communicates

DIED = Report(ExitReason.DIED)
SILENT = Report(ExitReason.SILENT)
FAILED = Report(ExitReason.ERROR, "no space left")
WAITED = Report(ExitReason.PEER_FAILURE)
SAW_A_LOSS = Report(ExitReason.PEER_FAILURE, "lost rank 2")
FINISHED = Report.finished(STEP)
FINISHED_EARLY = Report.finished(STEP - 1)
LOCAL_NCCL = WAITED._replace(nccl_error=NcclError("bad NIC", may_be_remote=False))
REMOTE_NCCL = WAITED._replace(nccl_error=NcclError("peer closed", may_be_remote=True))
HANGS = None

NEEDED_A_REPLY = "while this rank still needed a reply"


def diagnose_on_rank_0(reports, *, step=0, was_first_to_report=True, name_of_machine=None):
    evidence = Evidence(
        rank=0,
        peers=range(1, len(reports)),
        reports={rank: report for rank, report in enumerate(reports) if rank > 0 and report is not HANGS},
        own_report=reports[0],
        was_first_to_report=was_first_to_report,
        communication_step=STEP,
        silence_limit_s=15,
        name_of_machine=name_of_machine,
    )
    return diagnose(evidence, RuntimeError("timeout\nframe #0"), step)


class Case(NamedTuple):
    reports: list[Report | None]  # by rank
    message: str
    unreachable_ranks: tuple[int, ...] = ()
    began_here: bool = False


CASES = {
    "a death": Case([WAITED, WAITED, DIED], "lost rank 2 (process died)"),
    "a silent node": Case([WAITED, SILENT, SILENT], "lost ranks 1, 2 (node silent for 15 s)", (1, 2)),
    "an error": Case([WAITED, FAILED, HANGS], "rank 1 failed: no space left"),
    "all three": Case(
        [WAITED, SILENT, DIED, FAILED],
        "rank 3 failed: no space left; lost rank 2 (process died); lost rank 1 (node silent for 15 s)",
        (1,),
    ),
    "a loss that only a peer has seen": Case([WAITED, SAW_A_LOSS, HANGS, WAITED], "lost rank 2"),
    "a loss that both have seen": Case([WAITED, SAW_A_LOSS, DIED], "lost rank 2 (process died)"),
    "a death beside an early finish": Case([WAITED, FINISHED_EARLY, DIED], "lost rank 2 (process died)"),
    "a death beside an error of NCCL": Case([LOCAL_NCCL, DIED], "lost rank 1 (process died)"),
    "an early finish beside a timely one": Case(
        [WAITED, FINISHED, FINISHED_EARLY], f"rank 2 finished {NEEDED_A_REPLY}"
    ),
    "an early finish beside a hang": Case([WAITED, FINISHED_EARLY, HANGS], f"rank 1 finished {NEEDED_A_REPLY}"),
    "a timely finish": Case([WAITED, FINISHED, WAITED], f"rank 1 finished {NEEDED_A_REPLY}"),
    "a timely finish beside a hang": Case([WAITED, FINISHED, HANGS], "timed out waiting for rank 2", (2,)),
    "a hang beside its effect on NCCL": Case([REMOTE_NCCL, HANGS], "timed out waiting for rank 1", (1,)),
    "a hang after an error of NCCL": Case(
        [WAITED, LOCAL_NCCL, HANGS], "NCCL failed on rank 1: bad NIC; then timed out waiting for rank 2", (2,)
    ),
    "NCCL on a peer": Case([REMOTE_NCCL, LOCAL_NCCL], "NCCL failed on rank 1: bad NIC"),
    "NCCL on this rank": Case([LOCAL_NCCL, REMOTE_NCCL], "NCCL failed on rank 0: bad NIC", began_here=True),
    "no evidence": Case([WAITED, WAITED], "all ranks are running, but communication failed: timeout"),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_cause_follows_from_the_reports(case):
    error = diagnose_on_rank_0(case.reports)
    assert type(error) is PeerError
    assert Case(case.reports, str(error), error.unreachable_ranks, error.began_here) == case


def test_first_invalid_input_precedes_all_other_causes():
    invalid = [Report(ExitReason.INVALID_INPUT, f"bad key {rank}", input_rank=rank) for rank in (2, 3)]
    error = diagnose_on_rank_0([WAITED, DIED, *invalid], step=3)
    assert (type(error), str(error), error.rank) == (SetupError, "bad key 2", 2)


def test_only_the_first_rank_to_report_takes_a_hanging_one_for_unreachable():
    error = diagnose_on_rank_0([WAITED, WAITED, HANGS], was_first_to_report=False)
    assert (str(error), error.unreachable_ranks) == ("timed out waiting for rank 2", ())


def test_message_names_the_step_and_each_machine_once():
    error = diagnose_on_rank_0([WAITED, DIED, DIED, DIED], step=3, name_of_machine="aabb".__getitem__)
    assert str(error) == "after step 3: lost ranks 1, 2, 3 (process died) on a and b"


def test_both_steps_share_one_field_on_the_wire():
    diverged = Report(ExitReason.NON_FINITE_LOSS, "NaN", step=5, is_next_non_finite=True)
    assert (diverged.last_finite_step, diverged.last_communication_step) == (5, 0)
    assert (FINISHED.last_finite_step, FINISHED.last_communication_step) == (STEP, STEP)

    assert json.dumps(diverged) == '["non_finite_loss", "NaN", null, 5, true, null]'
    assert json.dumps(FINISHED) == '["finished", "", null, 7, false, null]'
