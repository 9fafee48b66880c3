"""Which survivor writes the emergency checkpoint."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.run.checkpoint.survivors import Action, Status, Survivor, _remove_unfinished, choose_action
from tests.support.faults.reads import failing_reads


@given(st.lists(st.tuples(st.integers(1, 4), st.integers(1, 3), st.booleans()), min_size=1, max_size=8))
def test_survivors_write_one_at_a_time_until_the_best_able_one_has_saved(ranks):
    steps, weights, is_able = zip(*ranks, strict=True)
    survivors = {rank: Survivor(step, Status.READY) for rank, step in enumerate(steps)}

    def actions():
        return [choose_action(rank, survivors, weights) for rank in survivors]

    while set(actions()) != {Action.EXIT}:
        assert actions().count(Action.WRITE) == 1
        assert Action.EXIT not in actions()
        writer = actions().index(Action.WRITE)

        survivors[writer] = Survivor(steps[writer], Status.WRITING)
        assert set(actions()) == {Action.WAIT}
        survivors[writer] = Survivor(steps[writer], Status.SAVED if is_able[writer] else Status.UNABLE)

    saved = [(steps[rank], weights[rank]) for rank in survivors if survivors[rank].status is Status.SAVED]
    assert saved == sorted((step, weight) for step, weight, able in ranks if able)[-1:]


def test_step_that_is_on_the_disk_needs_no_older_one():
    survivors = {0: Survivor(9, Status.READY), 1: Survivor(10, Status.SAVED)}
    assert choose_action(0, survivors, [1, 1]) is Action.EXIT


def test_failed_stat_does_not_make_a_dead_survivors_checkpoint_unfinished(tmp_path):
    index = tmp_path / "step-000000005-left/index.json"
    index.parent.mkdir()
    index.touch()

    with failing_reads(lambda operation, path: path == str(index)), pytest.raises(OSError, match=index.name):
        _remove_unfinished(tmp_path, 5)
    assert index.exists()
