"""decent/run/reporting/first_nan.py: which reports prove where a NaN began."""

import pytest

from decent.ranks.detection.diagnosis import ExitReason, Report
from decent.run.reporting.first_nan import find_first_ranks

DIED = Report(ExitReason.DIED)


def nan_in(step):
    return Report(ExitReason.NON_FINITE_LOSS, step=step - 1, is_next_non_finite=True)


def finite_until(step, reason=ExitReason.PEER_FAILURE):
    return Report(reason, step=step)


CASES = {
    "gossip": ("aabb", [nan_in(15), nan_in(14), nan_in(14), nan_in(13)], [3]),
    "gossip on one node": ("aa", [nan_in(14), nan_in(13)], [1]),
    "it has not spread": ("ab", [finite_until(20), nan_in(20)], [1]),
    "an island": ("aabb", [nan_in(14), nan_in(14), nan_in(13), nan_in(13)], [2, 3]),
    "an island on the only node": ("aaaa", [nan_in(14), nan_in(14), nan_in(13), nan_in(13)], []),
    "two nodes at once": ("aabb", [nan_in(14), nan_in(13), nan_in(13), nan_in(14)], []),
    "DDP": ("ab", [nan_in(13), nan_in(13)], []),
    "one worker": ("a", [nan_in(13)], []),
    "a GPU has not read that step": ("ab", [finite_until(10), nan_in(13)], []),
    "it has read only the step before": ("ab", [finite_until(10), nan_in(11)], []),
    "a rank has died": ("abc", [DIED, nan_in(14), nan_in(13)], []),
    "the other rank has finished": ("ab", [Report.finished(20), nan_in(13)], [1]),
    "a rank has not answered": ("abc", [nan_in(14), nan_in(13)], []),
    "a collapsed loss scale": ("ab", [finite_until(52), finite_until(50, ExitReason.NON_FINITE_LOSS)], []),
}


@pytest.mark.parametrize(("nodes", "reports", "expected"), CASES.values(), ids=CASES)
def test_ranks_are_named_only_if_all_others_were_finite_in_that_step(nodes, reports, expected):
    assert find_first_ranks(dict(enumerate(reports)), nodes) == expected
