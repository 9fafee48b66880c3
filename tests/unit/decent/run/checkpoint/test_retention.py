"""Which checkpoints stay, and which one a run resumes from."""

from functools import reduce

from hypothesis import given
from hypothesis import strategies as st

from decent.run.checkpoint.candidates import LocalPart, sort_by_progress
from decent.run.checkpoint.retention import (
    Candidate,
    select_expendable,
    select_newest_shared,
    select_obsolete,
    select_replaced_emergencies,
)


@given(st.lists(st.sampled_from(["scheduled", "timer", "emergency"])), st.booleans(), st.integers(1, 5))
def test_only_scheduled_checkpoints_push_out_scheduled_ones(kinds, last_is_scheduled, n_keep):
    kinds = [*kinds, "scheduled" if last_is_scheduled else "timer"]
    candidates = [Candidate(str(i), kind == "scheduled", kind == "emergency") for i, kind in enumerate(kinds)]
    obsolete = select_obsolete(candidates, n_keep)
    kept = [candidate for candidate in candidates if candidate.name not in obsolete]

    scheduled = [candidate for candidate in candidates if candidate.is_scheduled]
    assert [candidate for candidate in kept if candidate.is_scheduled] == scheduled[-n_keep:]
    assert kept[-1] == candidates[-1]
    assert not any(candidate.is_emergency for candidate in kept)
    assert min(n_keep, len(kinds) - kinds.count("emergency")) <= len(kept) <= n_keep + 1


@given(st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1), st.integers(0, 20), st.integers(1, 5))
def test_explosion_removes_no_earlier_checkpoint_and_permanent_ones_stay(kinds, n_exploded, n_keep):
    def save(on_disk, candidate):
        obsolete = select_obsolete([*on_disk, candidate], n_keep)
        return [kept for kept in [*on_disk, candidate] if kept.name not in obsolete]

    sound = [Candidate(str(i), scheduled, is_permanent=permanent) for i, (scheduled, permanent) in enumerate(kinds)]
    before = reduce(save, sound, [])
    assert {candidate for candidate in sound if candidate.is_permanent} <= set(before)

    exploded = [Candidate(f"exploded {i}", True, loss_is_elevated=True) for i in range(n_exploded)]
    after = reduce(save, exploded, before)
    assert after == before + exploded[-n_keep:]

    recovered = [Candidate(f"recovered {i}", True) for i in range(n_keep)]
    assert [candidate for candidate in reduce(save, recovered, after) if not candidate.is_permanent] == recovered


def test_newest_checkpoint_stays_although_it_is_unscheduled_and_its_loss_is_elevated():
    candidates = [Candidate("old", True), Candidate("scheduled", True), Candidate("new", False, loss_is_elevated=True)]
    assert select_obsolete(candidates, 1) == ["old"]


def test_permanent_emergency_checkpoint_stays_unless_its_step_has_a_complete_one():
    emergency = Candidate("step-1-left", False, is_emergency=True, is_permanent=True)
    newest = Candidate("step-2", True)
    assert select_obsolete([emergency, newest], 1) == []
    assert select_obsolete([Candidate("step-1", True, is_permanent=True), emergency, newest], 1) == ["step-1-left"]


@given(st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1))
def test_single_states_leave_the_newest_the_last_sound_and_the_permanent_ones(kinds):
    whole = Candidate("whole", True)
    states = [
        Candidate(str(i), True, is_emergency=True, is_permanent=permanent, loss_is_elevated=elevated)
        for i, (permanent, elevated) in enumerate(kinds)
    ]

    on_disk = [whole]
    for state in states:
        replaced = select_replaced_emergencies([*on_disk, state])
        on_disk = [candidate for candidate in [*on_disk, state] if candidate.name not in replaced]

    last_sound = [state for state in states if not state.loss_is_elevated][-1:]
    assert set(on_disk) == {whole, states[-1], *last_sound, *(state for state in states if state.is_permanent)}


def test_last_state_from_before_a_spike_outlives_complete_checkpoints_until_the_loss_recovers():
    candidates = [Candidate("sound", True, is_emergency=True), Candidate("elevated", True, loss_is_elevated=True)]
    assert select_obsolete(candidates, 2) == []
    assert select_obsolete([*candidates, Candidate("recovered", True)], 2) == ["sound"]


def test_emergency_checkpoint_must_be_ahead_by_more_than_its_lag():
    def best(emergency_step, states_by_disk):
        complete = [LocalPart("step-100", 100, states, 10) for states in states_by_disk]
        return sort_by_progress([*complete, LocalPart(f"step-{emergency_step}-left", emergency_step, (0,), 10)])[-1]

    assert best(110, [(0, 1)]) == best(110, [(0,), (1,)]) == "step-100"
    assert best(111, [(0, 1)]) == "step-111-left"

    # If only one state of the complete checkpoint is left, it is no better than the emergency checkpoint's.
    assert best(101, [(0,)]) == "step-101-left"


def test_full_disk_takes_neither_the_newest_nor_a_permanent_checkpoint():
    candidates = [
        Candidate("permanent", True, is_permanent=True),
        Candidate("old", True),
        Candidate("timer", False),
        Candidate("newest", True),
        Candidate("emergency", False, is_emergency=True),
    ]
    assert select_expendable(candidates, 3, loss_is_elevated=False) == ["old", "timer"]


def test_full_disk_takes_no_checkpoint_that_is_kept_for_a_loss_spike():
    sound = [Candidate(name, True) for name in "ab"]
    elevated = [Candidate(name, True, loss_is_elevated=True) for name in "cd"]
    assert select_expendable(sound, 2, loss_is_elevated=True) == []
    assert select_expendable(sound + elevated, 2, loss_is_elevated=False) == ["c"]
    assert select_expendable([*sound, *elevated, Candidate("e", True)], 2, loss_is_elevated=False) == [*"abcd"]


def test_newest_checkpoint_on_all_disks_ignores_an_empty_disk():
    assert select_newest_shared([["1", "2", "3"], [], ["1", "2"]]) == "2"
    assert select_newest_shared([["1"], ["2"]]) is None
    assert select_newest_shared([[], []]) is None
