"""The record of a state's descent, against a tree of starts in which every step is known."""

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from decent.join.worker.handover import find_last_common_step
from decent.run.checkpoint.descent import MAX_MISSED_STEPS_ON_SLOW_LINK, MAX_STARTS, Descent
from decent.run.checkpoint.format import CheckpointIndex
from decent.run.checkpoint.storage import read_newest_index
from tests.support.samples import FILES


def save(descent, step):
    """Return the descent that is read from a checkpoint of this step."""
    return Descent.of(CheckpointIndex(Path(), step, descent.describe(step), workers=[]))


@given(st.lists(st.tuples(st.integers(0, 99), st.integers(1, 15), st.integers(1, 15)), min_size=1, max_size=8))
def test_last_common_step_is_that_of_the_steps_themselves(starts):
    """Each start continues any earlier checkpoint, and saves two. A state's truth is the start of each of its steps."""
    states = [(Descent(run="ours"), [])]
    for number, (parent, *lengths) in enumerate(starts):
        descent, steps = states[parent % len(states)]
        descent = descent.continued(f"start {number}", len(steps), hands_over=True)
        states += [(save(descent, len(steps) + n), steps + [number] * n) for n in lengths]

    for a, steps_of_a in states[1:]:
        for b, steps_of_b in states[1:]:
            n_common = sum(x == y for x, y in zip(steps_of_a, steps_of_b, strict=False))
            assert find_last_common_step(a.starts, b.starts) == n_common
            assert a.is_same_run(b)
            assert a.descends_from(b) == (steps_of_b[-1] in steps_of_a)

            is_recent = (
                n_common > 0 and max(len(steps_of_a), len(steps_of_b)) - n_common <= MAX_MISSED_STEPS_ON_SLOW_LINK
            )
            if is_recent:
                assert find_last_common_step(a.recent_starts, b.recent_starts) == n_common


def test_runs_that_both_began_at_step_0_are_unrelated():
    a, b = (save(Descent(run=run).continued(run, 0, hands_over=True), 5) for run in "ab")
    assert not a.is_same_run(b)
    assert not Descent().is_same_run(Descent())


def test_record_stays_small_and_still_identifies_its_run():
    first = descent = save(Descent(run="ours").continued("first", 0, hands_over=True), 1)
    for step in range(1, 2 * MAX_STARTS):
        descent = save(descent.continued(str(step), step, hands_over=True), step + 1)

    assert len(descent.starts) <= MAX_STARTS + 2
    assert len(descent.recent_starts) <= MAX_MISSED_STEPS_ON_SLOW_LINK + 2
    assert descent.is_same_run(first)


def test_disks_of_older_versions_are_related_without_an_id():
    def read(path):
        return Descent.of(read_newest_index(FILES / path / "ours"))

    assert read("b895d76/a").is_same_run(read("b895d76/c"))
    assert read("3c6701d/a").is_same_run(read("3c6701d/b"))
    assert not read("b895d76/a").is_same_run(read("3c6701d/a"))
    assert read("b895d76/a").is_joined
    assert read("3c6701d/a").is_joined
