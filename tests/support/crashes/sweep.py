"""Crashing one save after each of its file operations, failing each of them, and judging what is left."""

import re
from collections import Counter

from decent.run.checkpoint.format import checkpoint_name
from tests.support.crashes.deadline import check_deadline, measure_pauses_s
from tests.support.crashes.recorder import list_faults
from tests.support.crashes.saves import PERMANENT_EVERY, Resume
from tests.support.crashes.states import Disks

_REPORT = re.compile(r"Saved (checkpoint step-|emergency checkpoint step-|one worker's state of step )")


class Sweep:
    """The faults of one save, which begins with the disks in a given state.

    Attributes:
        violations: for each invariant that was broken, a description of the first place.
        n_states: how many states have been judged, by the kind of crash.
        longest_pauses_s: the longest sum of pauses before a disk's first complete state, if the save follows a signal.
    """

    def __init__(self, bench, cluster, state, save):
        self.violations = {}
        self.n_states = Counter()
        self.longest_pauses_s = 0
        self._bench = bench
        self._cluster = cluster
        self._initial = state
        self._save = save

        self._step_before = bench.resume(cluster, state).step
        permanent = checkpoint_name(PERMANENT_EVERY)
        self._permanent_files = {name: data for name, data in state.items() if permanent in name}.items()

    def crash_everywhere(self):
        """Try a kill and the power cuts after every operation."""
        self.try_fault(None)

    def fail_everywhere(self):
        """Make every operation fail in several ways, and try a kill after each of the operations that follow."""
        undisturbed = self._bench.save(self._cluster, self._initial, self._save)
        for fault in list_faults(undisturbed.operations):
            self.try_fault(fault)

    def try_fault(self, fault):
        """Save with one fault or with None, and judge that save."""
        saved = self._bench.save(self._cluster, self._initial, self._save, fault)
        keys = [operation.key for operation in saved.operations]
        first_position = keys.index(fault.key) if fault else 0  # This also proves that the fault has struck.

        disks = Disks(self._initial)
        reports = []
        for position, operation in enumerate(saved.operations):
            has_effect = disks.apply_(operation)
            if operation.kind == "log" and _REPORT.match(operation.path):
                reports.append(operation.path)
            if not has_effect or position < first_position:
                continue

            place = f"{fault or 'no fault'}; after {operation.key}"
            self._judge("kill", disks.after_kill(), reports, place=f"{place}: a kill")
            for what, state in () if fault else disks.after_power_cuts():
                self._judge("power cut", state, reports, place=f"{place}: {what}")

        differing = {name for name, _ in disks.after_kill().items() ^ saved.state.items()}
        assert all(name.endswith(".tmp") for name in differing), f"the recorder has missed changes of {differing}"

        self._judge("end", saved.state, reports, place=f"{fault}")
        self._note(self._check_results(saved), place=f"{fault}: {saved.results}")

        if self._save.is_stop:
            self._note(check_deadline(self._cluster, self._save, fault, saved.operations), place=f"{fault}")
            self.longest_pauses_s = max(self.longest_pauses_s, measure_pauses_s(self._save.step, saved.operations))

    def _judge(self, kind, state, reports, *, place):
        self.n_states[kind] += 1
        self._note(self._check_state(state, reports), place=place)

    def _note(self, violations, *, place):
        for violation in violations:
            self.violations.setdefault(violation, place)

    # --- The invariants ---

    def _check_state(self, state, reports):
        resume = self._bench.resume(self._cluster, state)
        if resume.step < 0:
            yield "the resume fails"
        elif resume.step < self._step_before:
            yield "the run resumes earlier than it could before the save"
        if reports and resume.step < self._save.step:
            yield "the run resumes before a save that the log has reported"
        if any(line.startswith("Saved checkpoint") for line in reports) and not resume.is_exact:
            yield "a checkpoint that the log has reported is not whole"
        if not self._permanent_files <= state.items():
            yield "a permanent checkpoint is lost"

    def _check_results(self, saved):
        if any(isinstance(result, Exception) for result in saved.results):
            yield "a rank hangs, or an error escapes from its save"
            return

        resume = self._bench.resume(self._cluster, saved.state)
        errors = {outcome.error for outcome in saved.results}
        if len(errors) > 1:
            yield "the ranks disagree on the outcome"
        if errors == {None} and resume != Resume(self._save.step, is_exact=True):
            yield "a successful save does not resume whole"
        if any(outcome.is_saved_here for outcome in saved.results) and resume.step != self._save.step:
            yield "a rank takes a step for saved, from which the run does not resume"
