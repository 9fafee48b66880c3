"""Failure detection: interrupt all waits when a rank is lost, and name the rank that is the cause, and its node.

A thread watches the links to all other ranks (keepalive.py). A rank that leaves the run first reports why:

    report                     the other ranks
    finished                   carry on, until they communicate in a step that it never took
    an error of its own        abort their waits when its link closes or it repeats the report, and quote the error
    another rank has failed    abort their waits at once, and blame not it, but the ranks that it has lost
    NCCL has failed            do the same, and quote NCCL's reason unless a rank is lost
    none, the link just ends   abort their waits at once: it was killed, or its node is silent
    none, the link stays up    name it after their own wait has timed out: it hangs

diagnosis.py chooses the cause from these reports.
"""

import json
import threading
import time
import traceback
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import NamedTuple

import torch.distributed as dist
from loguru import logger

from decent.errors import NonFiniteLoss, PeerError, SetupError, first_line
from decent.ranks import groups
from decent.ranks.detection import noticeboard
from decent.ranks.detection.diagnosis import Evidence, ExitReason, Report, diagnose
from decent.ranks.detection.keepalive import Closed, Links
from decent.ranks.detection.nccl_errors import NcclError, find_async_error, find_nccl_error, is_nccl_error
from decent.ranks.networking.store import ask_all, name_ranks
from decent.ranks.placement import Placement
from decent.ranks.waiting import WaitAborted, abort_waits, note_failure, start_daemon, waits_are_aborted

# A node that has been silent for this long counts as lost, unless the launch sets a limit.
LINK_S = 15  # if the run can go on without it; torchrun's agent has the same limit
FIXED_LAUNCH_LINK_S = 180  # if giving up would end the run; SLURM's own limit is 300 s by default

SETTLE_S = 0.2  # News of one event, such as the loss of a node, arrives over different connections within this time.
MAX_MESSAGE_LENGTH = 2000
_NCCL_POLL_INTERVAL_S = 1

_instance_numbers = count()
_current: Liveness | None = None  # the detector that is watching, which blame() keeps informed


class LossHistory(NamedTuple):
    """What a rank knows of its training losses when it fails."""

    last_finite_step: int = 0
    is_next_non_finite: bool = False  # False means that it has not read a later loss.


def silence_limit(world: Placement) -> float:
    """Return the seconds after which a silent node counts as lost."""
    can_restart = world.launcher.max_restarts > 0
    return world.silence_limit_s or (LINK_S if can_restart else FIXED_LAUNCH_LINK_S)


class Liveness:
    """The failure detector of one rank. Creating it is a collective over a store that all ranks share.

    Args:
        machine_names: by rank. If they differ, a message about a rank also names its machine.
    """

    TIMEOUT_S: float = 5  # After a failure, a rank that has not reported within this time counts as hanging.

    def __init__(
        self,
        rank: int,
        world_size: int,
        store: dist.Store,
        silence_limit_s: float | None = None,
        *,
        machine_names: Sequence[str] = (),
    ) -> None:
        global _current
        self.step = 0  # the last step whose gradients were computed in this process, for error messages
        self.machine_names = machine_names
        self._is_watching = True

        # The evidence is immutable, so any thread may read it. Only a thread that holds the condition replaces it.
        self._reports_changed = threading.Condition()
        peers = set(range(world_size)) - {rank}
        self._evidence = Evidence(rank=rank, peers=peers, silence_limit_s=silence_limit_s or LINK_S)
        if len(set(machine_names)) > 1:
            self.name_machines(machine_names.__getitem__)

        store = dist.PrefixStore(f"liveness_{next(_instance_numbers)}", store)
        ask_all_ranks = partial(ask_all, store, rank, world_size)
        self._links = Links(rank, world_size, ask_all_ranks, silence_limit_s=self._evidence.silence_limit_s)
        self.noticeboard = noticeboard.Noticeboard(self._links.send)
        abort_waits(None)
        start_daemon(self._watch_links, name="liveness")
        _current = self

    def name_machines(self, name_of_machine: Callable[[int], str]) -> None:
        """Make error messages give these names of the ranks' machines from now on, even if there is only one."""
        with self._reports_changed:
            self._evidence = replace(self._evidence, name_of_machine=name_of_machine)

    def watch_nccl(self) -> None:
        """Also end the run if NCCL fails or times out on this rank, and no lost rank explains that.

        No call raises such an error, and connected() has turned off torch's abort, so the ranks could wait forever.
        """
        start_daemon(self._watch_nccl, name="nccl")

    def stop_watching(self) -> None:
        """Leave the run. Unless an error was reported, the other ranks learn that this one has finished."""
        self._is_watching = False
        self._report(Report.finished(self._evidence.communication_step))
        self._links.close()

        # The other ranks now disconnect, so an exchange in flight would never end.
        own_report = self._evidence.own_report
        has_failed = own_report is not None and own_report.reason is not ExitReason.FINISHED
        if has_failed and self._evidence.peers:
            abort_waits("this rank has failed")

    @contextmanager
    def report_own_error(self, read_loss_history: Callable[[], LossHistory] = LossHistory) -> Generator[None]:
        """Tell the other ranks about an error in the block, before any cleanup around the block begins.

        Args:
            read_loss_history: is called for the report, and must not wait for a GPU.
        """
        try:
            yield
        except BaseException as error:
            self._report(self._classify(error, read_loss_history))
            raise

    @contextmanager
    def blame_missing_ranks(self) -> Generator[None]:
        """Replace the error of a failed collective with one that names the rank that is the cause.

        The error itself usually names a neighbor, which may only have been waiting for that rank.
        """
        try:
            with self.report_own_error():
                yield
        except Exception as error:
            if not self._is_caused_by_peer(error):
                raise
            raise self._diagnose(error) from error

    def communicates_in(self, step: int) -> None:
        """Note the step of a backend's communication. It fails at once if a rank has finished before that step."""
        with self._reports_changed:
            if step > self._evidence.communication_step:
                self._evidence = replace(self._evidence, communication_step=step)
            self._abort_if_outrunning()

    def ended(self) -> str:
        """Return which ranks have reported an error of their own, and the errors. "" means none."""
        return self._evidence.describe_own_errors()

    def peer_loss_is_not_finite(self) -> bool:
        """Return whether the failure that interrupted this rank began with a NaN or infinite loss elsewhere."""
        self._wait_for_cause()
        return bool(self._evidence.reports_of(ExitReason.NON_FINITE_LOSS))

    def collect_reports(self) -> dict[int, Report]:
        """Return this rank's report of a failure, and those of all others that answer within twice TIMEOUT_S.

        They first get the time to find the same failure themselves, since a rank on a GPU reads its losses only at a
        check. Then a repeated report interrupts the rest. They could not answer over a closed link.
        """
        own_report = self._evidence.own_report
        assert own_report is not None, "report_own_error() comes first"

        with self._reports_changed:
            have_failed_alike = self._reports_changed.wait_for(self._all_have_reported, self.TIMEOUT_S)
            if not have_failed_alike:
                self._links.send(_format_report(own_report))
                self._reports_changed.wait_for(self._all_have_reported, self.TIMEOUT_S)
            return {**self._evidence.reports, self._evidence.rank: own_report}

    def _watch_links(self) -> None:
        for event in self._links.events():
            if isinstance(event, Closed):
                report = Report(ExitReason.SILENT if event.was_silent else ExitReason.DIED)
                self.noticeboard.record_end(event.rank, was_silent=event.was_silent)
            elif event.line.startswith(noticeboard.PREFIX):
                self.noticeboard.record_line(event.rank, event.line)
                continue
            else:
                report = _parse_report(event.line)

            with self._reports_changed:
                is_repeated = event.rank in self._evidence.reports
                if not is_repeated:  # A rank's first report stands.
                    self._evidence = replace(self._evidence, reports={**self._evidence.reports, event.rank: report})
                reason = self._evidence.reports[event.rank].reason

                # A rank with an error of its own keeps its link open while it helps to finish a checkpoint.
                has_left = reason is ExitReason.PEER_FAILURE or is_repeated or isinstance(event, Closed)
                if self._is_watching and has_left and reason is not ExitReason.FINISHED:
                    abort_waits(self._evidence.known_cause() or "another rank has stopped waiting")
                    groups.disconnect_groups()
                self._abort_if_outrunning()
                self._reports_changed.notify_all()

    def _watch_nccl(self) -> None:
        nccl_error = None
        while self._is_watching and nccl_error is None:
            time.sleep(_NCCL_POLL_INTERVAL_S)
            nccl_error = find_async_error()
        if nccl_error is None:
            return

        with self._reports_changed:
            # NCCL may notice a silent node long before its link ends.
            timeout_s = self._evidence.silence_limit_s + self.TIMEOUT_S
            self._reports_changed.wait_for(lambda: self._evidence.reports, timeout_s)
            evidence = self._evidence
            has_other_cause = evidence.known_cause() or evidence.reports_of(ExitReason.FINISHED)
            if has_other_cause or evidence.own_report is not None:
                return

        # After such an error, torch may block the training thread in its next call, so this thread has to report it.
        logger.error(evidence.describe_nccl_errors({evidence.rank: nccl_error}))
        self._report(Report(ExitReason.PEER_FAILURE, nccl_error=nccl_error))
        abort_waits("NCCL has failed")

    def _abort_if_outrunning(self) -> None:
        left_early = self._evidence.find_early_finishers()
        if left_early and self._is_watching and not waits_are_aborted():
            abort_waits(self._evidence.describe_finished(left_early))

    def _report(self, report: Report) -> None:
        with self._reports_changed:
            if self._evidence.own_report is None:
                is_first = not self._evidence.reports
                self._evidence = replace(self._evidence, own_report=report, was_first_to_report=is_first)
                self._links.send(_format_report(report))

    def _classify(self, error: BaseException, read_loss_history: Callable[[], LossHistory]) -> Report:
        if isinstance(error, SystemExit) and not error.code:
            return Report.finished(self._evidence.communication_step)
        if isinstance(error, SetupError):
            return Report(ExitReason.INVALID_INPUT, str(error), error.rank)

        last_finite_step, is_next_non_finite = read_loss_history()
        report_with_losses = partial(Report, step=last_finite_step, is_next_non_finite=is_next_non_finite)
        if isinstance(error, NonFiniteLoss):
            return report_with_losses(ExitReason.NON_FINITE_LOSS, first_line(error))
        if isinstance(error, Exception) and self._is_caused_by_peer(error):
            lost_ranks = self._evidence.describe_losses()
            return report_with_losses(ExitReason.PEER_FAILURE, lost_ranks, nccl_error=find_nccl_error(error))
        return Report(ExitReason.ERROR, first_line(error))

    def _is_caused_by_peer(self, error: Exception) -> bool:
        if is_communication_error(error) and not _may_be_a_wrong_call(error):
            return True

        if type(error) is not RuntimeError or not self._evidence.peers:
            return False
        if own_report := self._evidence.own_report:
            return own_report.reason is ExitReason.PEER_FAILURE

        # gloo raises a plain RuntimeError for a closed connection too. Attribute that to a rank that has just left.
        def rank_has_left() -> bool:
            return waits_are_aborted() or (is_communication_error(error) and bool(self._evidence.reports))

        with self._reports_changed:
            return self._reports_changed.wait_for(rank_has_left, SETTLE_S)

    def _diagnose(self, error: Exception) -> Exception:
        """Return the error to raise in place of that of a failed collective."""
        self._wait_for_cause()

        step = max(self.step, getattr(error, "step", 0))
        return diagnose(self._evidence, error, step)

    def _wait_for_cause(self) -> None:
        """Wait until it is known which ranks are the cause of a failure, for at most TIMEOUT_S."""

        def is_cause_known() -> bool:
            return self._all_have_reported() or bool(self._evidence.known_cause())

        with self._reports_changed:
            self._reports_changed.wait_for(is_cause_known, self.TIMEOUT_S)
            self._reports_changed.wait_for(self._all_have_reported, SETTLE_S)

    def _all_have_reported(self) -> bool:
        return self._evidence.reports.keys() == set(self._evidence.peers)


def _format_report(report: Report) -> bytes:
    return json.dumps(report._replace(message=report.message[:MAX_MESSAGE_LENGTH])).encode()


def _parse_report(line: bytes) -> Report:
    with suppress(ValueError, TypeError):
        reason, message, input_rank, step, is_next_non_finite, nccl_fields = json.loads(line)
        nccl_error = None if nccl_fields is None else NcclError(*nccl_fields)
        return Report(ExitReason(reason), str(message), input_rank, int(step), bool(is_next_non_finite), nccl_error)
    return Report(ExitReason.ERROR, "its report is unreadable")


def find_noticeboard() -> noticeboard.Noticeboard | None:
    """Return the noticeboard of this rank's failure detector, or None if the ranks have connected without one."""
    return _current.noticeboard if _current else None


def on_machines(ranks: Iterable[int]) -> str:
    """Return " on " and the names of these ranks' machines, for a message about them. On one machine, return ""."""
    return _current._evidence.where(ranks) if _current else ""


def is_communication_error(error: Exception) -> bool:
    """Return whether an error is a failure of communication, judging by its type and its origin.

    Only NCCL's errors are recognized by their text, for the reason that nccl_errors.py gives.
    """
    if isinstance(error, PeerError | dist.DistError) or is_nccl_error(error):
        return True

    if type(error) is not RuntimeError:
        return False

    # After a failure, torch's NCCL backend raises a plain RuntimeError from the next operation, even inside backward.
    if groups.nccl_has_failed():
        return True

    # gloo raises plain RuntimeErrors too, so look at where this one was raised.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    module = frames[-1].f_globals.get("__name__", "") if frames else ""
    return module.startswith("torch.distributed.")


def _may_be_a_wrong_call(error: Exception) -> bool:
    """Return whether torch.distributed raised an error while it started an operation, and not while it waited for one.

    That is where it checks the arguments, so such an error is this rank's own unless another rank has left.
    """
    if type(error) is not RuntimeError or is_nccl_error(error):
        return False
    source_line = traceback.extract_tb(error.__traceback__)[-1].line or ""
    return ".wait(" not in source_line


@contextmanager
def blame(step: int, peers: Callable[[], Iterable[int]]) -> Generator[None]:
    """Turn a failure of communication in the block into a PeerError that names the step and the ranks involved."""
    if _current is not None:
        _current.communicates_in(step)

    try:
        yield
    except RuntimeError as error:
        if is_communication_error(error):
            note_failure()
        if isinstance(error, PeerError) or not is_communication_error(error) or _may_be_a_wrong_call(error):
            raise

        if isinstance(error, WaitAborted):  # It already names the cause.
            peer_error = PeerError(f"step {step}: {error}")
        else:
            others = set(peers()) - {dist.get_rank()}
            peer_error = PeerError(
                f"step {step}: no answer from {name_ranks(others)}{on_machines(others)}: {first_line(error)}"
            )
        peer_error.step = step
        raise peer_error from error


def blame_all(step: int) -> AbstractContextManager[None]:
    """Return the block of blame() for communication in which all ranks take part."""
    return blame(step, lambda: range(dist.get_world_size()))
