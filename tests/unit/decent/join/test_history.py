"""Telling a crash of the first machine of `decent join` from going back on purpose."""

import os
import shutil
from itertools import count

import pytest
import torch

from decent.join.history import History
from decent.run.checkpoint.format import INDEX, checkpoint_name
from tests.support.faults.reads import NthRead, failing_reads

pytestmark = pytest.mark.extended


def train(run_dir, *steps):
    """Save checkpoints, as a running command would."""
    for step in steps:
        (run_dir / "checkpoint" / checkpoint_name(step)).mkdir(parents=True)
        (run_dir / "checkpoint" / checkpoint_name(step) / INDEX).touch()
    History(run_dir).save()


def lead(run_dir):
    """Start the first machine's command, and return the rollbacks that it reports."""
    history = History(run_dir)
    history.notice_rollback()
    history.save()
    return history.rollbacks


def steps_after_joining(run_dir, rollbacks):
    History(run_dir).follow_rollbacks(rollbacks)
    return [int(path.name.removeprefix("step-")) for path in sorted(run_dir.glob("checkpoint/step-*"))]


@pytest.fixture
def disks(tmp_path):
    """The first machine has step 20, and the second has saved step 25 after losing it."""
    train(tmp_path / "first", 10, 20)
    train(tmp_path / "second", 10, 20, 25)
    return tmp_path / "first", tmp_path / "second"


def test_newer_checkpoint_counts_after_a_crash(disks):
    first, second = disks
    assert steps_after_joining(second, lead(first)) == [10, 20, 25]


def test_failed_read_is_no_rollback(disks):
    first, _ = disks
    for n in count():
        fault = NthRead(n, first)
        with failing_reads(fault):
            assert lead(first) == {}, fault.struck
        if not fault.struck:
            break
    assert n > 5

    with pytest.raises(OSError, match=r"join\.json"), failing_reads(lambda _, path: path.endswith("join.json")):
        lead(first)


def test_removing_a_checkpoint_takes_all_machines_back_once(disks):
    first, second = disks
    shutil.rmtree(first / "checkpoint" / checkpoint_name(20))
    assert steps_after_joining(second, lead(first)) == [10]
    assert len(os.listdir(second / "checkpoint")) == 3

    train(second, 30)  # The first machine crashes again.
    assert steps_after_joining(second, lead(first)) == [10, 30]


@pytest.mark.parametrize(("n_steps", "steps_left"), [(20, [10, 20, 25]), (30, [])], ids=["finished", "unfinished"])
def test_removing_all_checkpoints_takes_only_an_unfinished_run_back(disks, n_steps, steps_left):
    first, second = disks
    (first / "config.toml").write_text(f"train.n_steps = {n_steps}")
    (first / "metrics.jsonl").write_text('{"step": 20}')
    shutil.rmtree(first / "checkpoint")
    assert steps_after_joining(second, lead(first)) == steps_left


def test_machine_that_was_away_learns_of_a_rollback_later(disks):
    first, second = disks
    shutil.rmtree(first / "checkpoint" / checkpoint_name(20))
    lead(first)
    train(first, 22)
    assert steps_after_joining(second, lead(first)) == [10]


@pytest.mark.parametrize("text", [None, "{", '{"step": "x"}'])
def test_without_a_readable_file_the_first_machine_decides(disks, text):
    first, second = disks
    (first / "join.json").unlink()
    if text:
        (first / "join.json").write_text(text)
    assert steps_after_joining(second, lead(first)) == [10, 20]


def test_first_machine_with_an_empty_directory_takes_nobody_back(disks):
    first, second = disks
    shutil.rmtree(first)
    first.mkdir()
    assert steps_after_joining(second, lead(first)) == [10, 20, 25]


@pytest.mark.parametrize(("best_step", "name"), [(20, "best_model.pth"), (30, "best_model-step-30.pth")])
def test_best_model_of_abandoned_steps_is_set_aside(tmp_path, best_step, name):
    train(tmp_path, 20, 30)
    torch.save({"step": best_step, "val_loss": 1.0}, tmp_path / "best_model.pth")
    assert steps_after_joining(tmp_path, {"yesterday": 20}) == [20]
    assert [path.name for path in tmp_path.glob("*.pth")] == [name]
