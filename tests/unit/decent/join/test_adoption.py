"""Which directories of a run's name may enter it. tests/training/test_descent.py has real ones."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.join.adoption import HostedRun, Obstacle, explain, find_obstacle
from decent.run.checkpoint.descent import Descent
from decent.run.saved_run import SavedRun

pytestmark = pytest.mark.extended

MODEL = {"n_layers": 1}
SAVED = SavedRun(Descent("old", {"a": 20}, is_joined=True), step=20, dataset="speeches", model=MODEL)
EMPTY = HostedRun(Descent("new"), is_empty=True, dataset="speeches", model=MODEL)

strangers = st.builds(
    SavedRun,
    descent=st.builds(Descent, st.sampled_from(["old", ""]), st.just({"a": 20}), st.just({}), st.booleans()),
    step=st.sampled_from([0, 20]),
    is_finished=st.booleans(),
    dataset=st.sampled_from(["speeches", "diary"]),
    model=st.sampled_from([MODEL, {"n_layers": 2}]),
)


@given(strangers, st.booleans())
def test_no_other_run_enters_one_that_has_a_state(saved, is_offered):
    assert find_obstacle(saved, EMPTY._replace(is_empty=False), is_offered=is_offered) is Obstacle.OTHER_RUN


@given(strangers)
def test_empty_first_machine_adopts_only_an_unfinished_joined_run_of_its_dataset_and_model(saved):
    is_lost_run = replace(saved, descent=replace(saved.descent, run="old")) == SAVED
    assert (find_obstacle(saved, EMPTY, is_offered=False) is None) == is_lost_run


@given(strangers)
def test_offer_admits_whatever_can_be_continued(saved):
    assert (find_obstacle(saved, EMPTY, is_offered=True) is None) == (saved.step > 0 and saved.model == MODEL)


@pytest.mark.parametrize("descent", [Descent("old"), Descent("another id", {"a": 10})])
def test_copy_of_the_run_enters_even_if_it_has_finished(descent):
    run = EMPTY._replace(descent=descent, is_empty=False)
    assert find_obstacle(replace(SAVED, is_finished=True), run, is_offered=False) is None


def test_copy_may_lag_behind_a_change_of_the_dataset_but_not_have_made_its_own():
    run = HostedRun(Descent("old", {"a": 20, "b": 30}), is_empty=False, dataset="more speeches", model=MODEL)
    assert find_obstacle(SAVED, run, is_offered=False) is None

    tuned = replace(SAVED, descent=Descent("old", {"a": 20, "c": 40}), step=40, dataset="diary")
    assert find_obstacle(tuned, run, is_offered=False) is Obstacle.WENT_ITS_OWN_WAY
    assert find_obstacle(tuned, run, is_offered=True) is None


@pytest.mark.parametrize("obstacle", Obstacle)
def test_refusal_gives_commands_that_a_shell_reads_as_meant(obstacle):
    commands = explain(obstacle, SAVED, EMPTY, run_dir=Path("log/a; b"), command="join X").split("`")[1::2]
    expected = [["mv", "log/a; b", "log/a; b-old"], ["join", "X", "--offer", "a; b"]]
    assert list(map(shlex.split, commands)) == expected[: 1 if obstacle is Obstacle.OTHER_MODEL else 2]
