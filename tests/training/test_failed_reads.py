"""Whole runs on a file system whose reads fail."""

import errno
import json
import shutil

import pytest
import torch

from decent.run.checkpoint import storage
from decent.run.checkpoint.format import checkpoint_name
from decent.run.reporting.evaluations import Evaluations
from decent.run.weights import best_model
from decent.run.weights.best_model import read_score
from tests.support.checkpoints import assert_equal, rewind, run_in, run_on_disks, saved_states, steps_saved
from tests.support.faults.disks import fail_once
from tests.support.faults.reads import N_ATTEMPTS, fail_every_read_once, fail_reads
from tests.support.injection import before_call, inject
from tests.support.launcher import timeless

SETTINGS = ("log.checkpoint_interval=5", "log.keep_interval=5")
LONGER = (*SETTINGS, "train.n_steps=14")


@pytest.fixture(scope="module")
def finished(launcher):
    """A run of two workers, with permanent checkpoints of steps 5 and 10, and another of step 12."""
    return run_in(launcher.place(), launcher, *SETTINGS, n=2, code=0)


def read_results(run_dir):
    """Return the contents of all files but those that every start writes."""
    paths = [path for path in run_dir.rglob("*") if path.is_file() and path.name not in ("train.log", "owner.json")]
    return {path: path.read_bytes() for path in paths}


@pytest.mark.parametrize("n_workers", [2, pytest.param(1, marks=pytest.mark.extended)])
def test_resume_is_the_same_if_every_read_fails_once(launcher, finished, tmp_path, n_workers):
    """The run had finished, so its best model must be kept too. One worker starts from the mean of the states."""
    expected = run_in(rewind(finished, tmp_path / "a"), launcher, *LONGER, n=n_workers, code=0)
    faults = inject(fail_every_read_once, tmp_path / "b", launcher.corpus)
    run = run_in(rewind(finished, tmp_path / "b"), launcher, *LONGER, n=n_workers, first=faults, code=0)

    assert timeless(run) == timeless(expected)
    assert_equal(saved_states(run, 14), saved_states(expected, 14))
    assert set(steps_saved(run.log_dir)) >= {5, 10, 14}
    assert {path.name for path in run.dir.iterdir()} == {path.name for path in expected.dir.iterdir()}
    assert_equal(*(torch.load(each.dir / "best_model.pth", weights_only=True) for each in (run, expected)))


@pytest.mark.parametrize(
    ("operation", "name"),
    [
        ("list", "checkpoint"),
        pytest.param("open", "best_model.pth", marks=pytest.mark.extended),
        pytest.param("open", "owner.json", marks=pytest.mark.extended),
        pytest.param("stat", "config.toml", marks=pytest.mark.extended),
    ],
)
def test_lasting_error_ends_the_start_and_changes_nothing(launcher, finished, tmp_path, operation, name):
    run_dir = rewind(finished, tmp_path) / "run"
    before = read_results(run_dir)

    run = run_in(tmp_path, launcher, *LONGER, n=2, first=inject(fail_reads, operation, f"/run/{name}$"), code=2)
    assert str(run_dir / name) in run.stderr[0].splitlines()[-1]
    assert "Traceback" not in "".join(run.stderr)
    assert read_results(run_dir) == before


@pytest.mark.extended
@pytest.mark.parametrize(
    ("operation", "name"), [("open", "worker-00001.pt"), ("stat", "worker-00001.pt"), ("open", "index.json")]
)
def test_checkpoint_with_a_lasting_error_gives_way_to_an_older_one(launcher, finished, tmp_path, operation, name):
    fault = inject(fail_reads, operation, f"{checkpoint_name(12)}/{name}$")
    run = run_in(rewind(finished, tmp_path), launcher, *LONGER, n=2, first=fault, code=0)

    assert any(name in line and "skipping this checkpoint" in line for line in run.log)
    assert any("Resumed from" in line and checkpoint_name(10) in line for line in run.log)


@pytest.mark.extended
def test_hidden_checkpoint_of_version_0_2_survives_a_failed_listing(launcher, finished, tmp_path):
    folder = rewind(finished, tmp_path) / "run/checkpoint"
    (folder / checkpoint_name(12)).rename(folder / f".{checkpoint_name(12)}")

    run = run_in(tmp_path, launcher, *LONGER, n=2, first=inject(fail_every_read_once, folder), code=0)
    assert any("Resumed from" in line and checkpoint_name(12) in line for line in run.log)


@pytest.mark.extended
@pytest.mark.parametrize("n_bytes", [0, 100, 5000, -100])
def test_truncated_best_model_is_no_error_of_the_file_system(finished, tmp_path, n_bytes):
    (tmp_path / "best_model.pth").write_bytes((finished.dir / "best_model.pth").read_bytes()[:n_bytes])
    assert read_score(tmp_path) is None


@pytest.mark.extended
def test_metrics_that_cannot_be_read_are_not_replaced_by_those_of_another_node(launcher, tmp_path):
    disks = [tmp_path / "a", tmp_path / "b"]
    first, second = run_on_disks(launcher, disks, code=0)
    (second.dir / "metrics.jsonl").write_text(json.dumps(second.metrics[0]) + "\n")

    fault = inject(fail_reads, "open", "/a/run/metrics.jsonl$", n_times=N_ATTEMPTS)
    run_on_disks(launcher, disks, "train.n_steps=13", first=fault.at_call(1, Evaluations, "resume"), code=0)
    assert [metrics["step"] for metrics in first.metrics][:3] == [5, 10, 12]


@pytest.mark.extended
def test_best_model_is_set_aside_although_the_first_rename_fails(launcher, finished, tmp_path):
    fault = inject(fail_once, "rename", "best_model-step-", errno.EIO)
    run = run_in(rewind(finished, tmp_path, to_step=5), launcher, *SETTINGS, n=2, first=fault, code=0)
    assert (run.dir / "best_model-step-12.pth").exists()


@pytest.mark.extended
def test_run_resumes_beside_a_best_model_that_this_user_may_not_read(launcher, finished, tmp_path):
    refusal = inject(fail_reads, "open", "/run/best_model.pth$", error_number=errno.EACCES)
    run = run_in(rewind(finished, tmp_path), launcher, *LONGER, n=2, first=refusal, code=0)

    assert (run.dir / "best_model-unreadable.pth").read_bytes() == (finished.dir / "best_model.pth").read_bytes()
    assert read_score(run.dir).step == 14


def set_aside_from_another_mount():
    @before_call(1, best_model, "set_aside")
    def rename(path, *_):
        path.rename(path.with_name("set-aside-elsewhere.pth"))


@pytest.mark.extended
def test_best_model_may_vanish_before_it_is_set_aside(launcher, finished, tmp_path):
    place = rewind(finished, tmp_path, to_step=5)
    run_in(place, launcher, *SETTINGS, n=2, first=inject(set_aside_from_another_mount), code=0)


def test_unfinished_emergency_checkpoint_does_not_hide_another_nodes(launcher, tmp_path):
    """Each node has written its own state of step 12, and the first was killed before its index."""
    disks = [tmp_path / "a", tmp_path / "b"]
    for rank, run in enumerate(run_on_disks(launcher, disks, code=0)):
        folder = run.dir / "checkpoint"
        whole = storage.read_index(folder / checkpoint_name(12))
        state = storage.read_worker(whole, rank)
        shutil.rmtree(folder)

        emergency = folder / checkpoint_name(12, emergency=True)
        worker_file = storage.write_worker(emergency, 0, state)
        if rank == 1:
            storage.write_left_index(emergency, 12, whole.about, worker_file)

    resumed, _ = run_on_disks(launcher, disks, "train.n_steps=13", code=0)
    assert any("Resumed from" in line and "12-left" in line for line in resumed.log)
