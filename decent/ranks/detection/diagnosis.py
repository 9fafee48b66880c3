"""The reports of ranks that leave a run, and the cause of a failure that follows from them. Nothing here waits.

The failure detector in liveness.py collects the reports, and draws each conclusion from one snapshot of them.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import NamedTuple, Self

from decent.errors import PeerError, SetupError, first_line
from decent.ranks.detection.nccl_errors import NcclError, select_cause
from decent.ranks.networking.store import name_ranks


class ExitReason(StrEnum):
    """The reason why a rank has left the run."""

    FINISHED = auto()
    PEER_FAILURE = auto()
    INVALID_INPUT = auto()
    NON_FINITE_LOSS = auto()
    ERROR = auto()

    # A rank cannot report these two. The others infer them from its link.
    DIED = auto()
    SILENT = auto()


OWN_ERRORS = (ExitReason.INVALID_INPUT, ExitReason.NON_FINITE_LOSS, ExitReason.ERROR)


class Report(NamedTuple):
    """Why a rank has left the run. The fields are sent in this order."""

    reason: ExitReason
    message: str = ""  # its own error, or else the ranks that it has lost
    input_rank: int | None = None  # SetupError.rank
    step: int = 0  # Read it as last_communication_step or last_finite_step.
    is_next_non_finite: bool = False  # whether the loss after last_finite_step is known not to be finite
    nccl_error: NcclError | None = None  # It comes with PEER_FAILURE, because a lost rank can make NCCL fail too.

    @classmethod
    def finished(cls, last_communication_step: int) -> Self:
        return cls(ExitReason.FINISHED, step=last_communication_step)

    @property
    def last_communication_step(self) -> int:
        """The last step in which a rank that has finished communicated. For any other rank, 0."""
        return self.step if self.reason is ExitReason.FINISHED else 0

    @property
    def last_finite_step(self) -> int:
        """The last step whose loss the rank knows to be finite. A rank that has finished has seen only finite ones."""
        return self.step


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """What one rank knows about the others at one moment."""

    rank: int
    peers: Collection[int]  # all other ranks
    reports: Mapping[int, Report] = field(default_factory=dict)  # of peers, by rank
    own_report: Report | None = None
    was_first_to_report: bool = False
    communication_step: int = 0  # the last step in which this rank has communicated
    silence_limit_s: float
    name_of_machine: Callable[[int], str] | None = None  # of a rank, if messages should give it

    def reports_of(self, *reasons: ExitReason) -> dict[int, Report]:
        """Return the reports that give one of these reasons, in the order of the ranks."""
        return {rank: report for rank, report in sorted(self.reports.items()) if report.reason in reasons}

    def find_early_finishers(self) -> list[int]:
        """Return the ranks that have finished before a step in which this one communicates."""
        finished = self.reports_of(ExitReason.FINISHED)
        return [rank for rank, report in finished.items() if report.last_communication_step < self.communication_step]

    def collect_nccl_errors(self) -> dict[int, NcclError]:
        reports = {**self.reports_of(ExitReason.PEER_FAILURE), self.rank: self.own_report}
        return {rank: report.nccl_error for rank, report in reports.items() if report and report.nccl_error}

    def known_cause(self) -> str:
        """Return which ranks have failed or are lost. "" means that none is known yet."""
        return "; ".join(cause for cause in (self.describe_own_errors(), self.describe_losses()) if cause)

    def describe_own_errors(self) -> str:
        """Return which ranks have reported an error of their own, and the errors."""
        reports = self.reports_of(*OWN_ERRORS)
        return "; ".join(
            f"rank {rank} failed{self.where([rank])}: {report.message}" for rank, report in reports.items()
        )

    def describe_losses(self) -> str:
        """Return which ranks have died or are silent, as this rank has seen, or else as another has reported."""
        causes = []
        if died := self.reports_of(ExitReason.DIED):
            causes.append(f"lost {name_ranks(died)} (process died){self.where(died)}")
        if silent := self.reports_of(ExitReason.SILENT):
            causes.append(f"lost {name_ranks(silent)} (node silent for {self.silence_limit_s:g} s){self.where(silent)}")

        # Sending a report restarts a link's timer, so a rank that first hears of a silent node would see it much later.
        reported = [report.message for report in self.reports_of(ExitReason.PEER_FAILURE).values()]
        return "; ".join(causes) or max(reported, key=len, default="")

    def describe_nccl_errors(self, errors: Mapping[int, NcclError]) -> str:
        ranks, reason = select_cause(errors)
        return f"NCCL failed on {name_ranks(ranks)}{self.where(ranks)}: {reason}"

    def describe_finished(self, ranks: Collection[int]) -> str:
        return f"{name_ranks(ranks)} finished{self.where(ranks)} while this rank still needed a reply"

    def where(self, ranks: Iterable[int]) -> str:
        """Return " on " and the names of these ranks' machines, or "" if messages give no names."""
        if self.name_of_machine is None:
            return ""
        names = dict.fromkeys(self.name_of_machine(rank) for rank in sorted(ranks))
        return f" on {' and '.join(names)}" if names else ""


class _Cause(NamedTuple):
    description: str
    unreachable_ranks: Collection[int] = ()


def diagnose(evidence: Evidence, error: Exception, step: int) -> SetupError | PeerError:
    """Return the error to raise in place of that of a collective, which has failed after `step` steps."""
    invalid_input_reports = list(evidence.reports_of(ExitReason.INVALID_INPUT).values())
    if invalid_input_reports:
        report = invalid_input_reports[0]
        return SetupError(report.message, report.input_rank)

    cause = _choose_cause(evidence, error)
    message = f"after step {step}: {cause.description}" if step else cause.description
    peer_error = PeerError(message).without_answer_from(cause.unreachable_ranks)

    own_nccl_error = evidence.collect_nccl_errors().get(evidence.rank)
    if own_nccl_error and not evidence.known_cause():
        peer_error.began_here = not own_nccl_error.may_be_remote
    return peer_error


def _choose_cause(evidence: Evidence, error: Exception) -> _Cause:
    """Return the first that applies: a failed or lost rank, a finished one, a hanging one, or an error of NCCL."""
    if known_cause := evidence.known_cause():
        return _Cause(known_cause, unreachable_ranks=evidence.reports_of(ExitReason.SILENT).keys())

    hanging = set(evidence.peers) - evidence.reports.keys()
    finished = evidence.reports_of(ExitReason.FINISHED)
    left_early = evidence.find_early_finishers()
    if left_early or (finished and not hanging):
        return _Cause(evidence.describe_finished(left_early or finished))

    nccl_errors = evidence.collect_nccl_errors()
    if hanging:
        description = f"timed out waiting for {name_ranks(hanging)}{evidence.where(hanging)}"
        if not all(nccl_error.may_be_remote for nccl_error in nccl_errors.values()):
            description = f"{evidence.describe_nccl_errors(nccl_errors)}; then {description}"

        # If another rank has reported first, these may only be in a long step, and have not noticed yet.
        return _Cause(description, unreachable_ranks=hanging if evidence.was_first_to_report else ())

    if nccl_errors:
        return _Cause(evidence.describe_nccl_errors(nccl_errors))
    return _Cause(f"all ranks are running, but communication failed: {first_line(error)}")
