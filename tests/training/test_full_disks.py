"""Disks that are too small for a run's checkpoints: the warning before training, and which checkpoints give way."""

import errno
import functools
import re
import shutil
import sys
import threading
import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch

from config import load_config
from decent.run.checkpoint import storage
from decent.run.checkpoint.manager import Checkpoints
from decent.run.weights.best_model import read_score
from scripts.common.hardware import configured_method
from scripts.common.runtime_model import Cluster
from scripts.prediction.disk_costs import checkpoint_bytes
from tests.support.checkpoints import SAVING, run_in, run_on_disks, steps_saved
from tests.support.injection import arm, inject, replacing

pytestmark = [pytest.mark.extended, pytest.mark.fault]

EVERY_THIRD_STEP = ("log.checkpoint_interval=3", "log.keep_checkpoints=3")


def room_for(n_checkpoints, *, on):
    """Make the disk with this name hold only so many checkpoints."""
    strike = arm()

    @replacing(storage, "write_worker")
    def write_worker(original, folder, *args):
        others = [index for index in folder.parent.glob("step-*/index.json") if index.parent != folder]
        if folder.parents[2].name == on and len(others) >= n_checkpoints:
            strike()
            raise OSError(errno.ENOSPC, "No space left on device")
        return original(folder, *args)


def test_older_checkpoint_gives_way_once_for_all_ranks_and_only_on_the_full_disk(launcher, tmp_path):
    disks = [tmp_path / "large", tmp_path / "small"]
    _, small = run_on_disks(launcher, disks, *EVERY_THIRD_STEP, n=4, first=inject(room_for, 2, on="small"), code=0)
    assert [steps_saved(disk) for disk in disks] == [[6, 9, 12], [9, 12]]
    assert sum("The disk is full" in line for line in small.log) == 2


def report_last_save():
    @replacing(Checkpoints, "running")
    @contextmanager
    def running(original, checkpoints, **options):
        with original(checkpoints, **options):
            yield
        print(f"saved here: {checkpoints.is_saved_here}, error: {checkpoints.last_error}", file=sys.stderr)


def test_permanent_and_newest_checkpoints_stay_although_saving_fails(launcher, tmp_path):
    disks = [tmp_path / "large", tmp_path / "small"]
    first = inject(room_for, 2, on="small") + inject(report_last_save)
    large, _ = run_on_disks(launcher, disks, *EVERY_THIRD_STEP, "log.keep_interval=6", n=4, first=first)
    assert [steps_saved(disk) for disk in disks] == [[3, 6, 9, 12], [6, 9]]
    assert (large.dir / "checkpoint/step-000000012-left").exists()

    reports = [re.findall(r"saved here: (\w+), error: .*No space left on device", stderr) for stderr in large.stderr]
    assert reports == [["True"], ["True"], ["False"], ["False"]]


def test_newest_checkpoint_on_all_disks_stays_beside_a_newer_one(launcher, tmp_path):
    """A kill between the two disks' indexes leaves that behind."""
    disks = [tmp_path / "small", tmp_path / "large"]
    keys = ("train.backend=pytorchddp", *EVERY_THIRD_STEP)
    run_on_disks(launcher, disks, *keys, "train.n_steps=6", code=0)
    shutil.rmtree(disks[1] / "run/checkpoint/step-000000006")

    run_on_disks(launcher, disks, *keys, "train.n_steps=9", first=inject(room_for, 2, on="small"))
    assert steps_saved(disks[0]) == [3, 6]


# With "auto", the size changes with the codec and the number of fragments. The warning counts those of the start.
METHODS = {
    "gossip": "",
    "ddp": "backend=pytorchddp optim.name=adamw",
    "int8 with islands": "comm_dtype=int8 fragments=2 island_size=2 optim.name=muon",
    "int1": "comm_dtype=int1",
    "streaming with islands": "backend=diloco streaming=true island_size=2",
}


def report_no_free_space():
    @replacing(shutil, "disk_usage")
    def disk_usage(*_):
        return SimpleNamespace(total=1, free=0)


@functools.cache
def write_one_checkpoint(launcher, train_keys):
    """Return a run of four workers on a disk that seems full, and the size of its checkpoint in MB."""
    keys = (f"train.{key}" for key in train_keys.split())
    run = launcher.run(*keys, "model.n_embd=128", "train.n_steps=4", n=4, first=inject(report_no_free_space), code=0)
    return run, sum(path.stat().st_size for path in run.dir.glob("checkpoint/*/*")) / 1e6


@pytest.mark.parametrize("method", METHODS)
def test_warning_before_training_knows_the_size_of_a_checkpoint(launcher, method):
    run, written_mb = write_one_checkpoint(launcher, METHODS[method])

    [warning] = [line for line in run.log if "The disk of" in line]
    assert run.log.index(warning) < min(i for i, line in enumerate(run.log) if "Val loss" in line)

    estimate_mb = float(re.findall(r"of about ([\d.]+) MB", warning)[0])
    assert estimate_mb == pytest.approx(written_mb, rel=0.1)


@pytest.mark.parametrize(
    "method",
    [
        *METHODS.values(),
        "comm_dtype=int8",
        "comm_dtype=int4",
        "comm_dtype=int1 island_size=2",
        "backend=diloco outer_every=2",
    ],
)
def test_predict_knows_the_size_of_a_checkpoint(launcher, method):
    run, written_mb = write_one_checkpoint(launcher, method)

    cfg = load_config(run.dir / "config.toml", [])
    predicted_mb = checkpoint_bytes(cfg, configured_method(cfg, 1, 4), Cluster(1, 4)) / 1e6
    assert predicted_mb == pytest.approx(written_mb, rel=0.1)


# --- A checkpoint and the best model at the same time ---


def hold_checkpoints_until_model_of(step):
    strike = arm("held a checkpoint")
    is_released = threading.Event()

    @replacing(torch, "save")
    def save(original, content, file):
        if "val_loss" not in content:
            strike()
            assert is_released.wait(10), "the best model is queued behind the checkpoint"
        elif content["step"] == step:
            is_released.set()
        original(content, file)


def test_best_models_overtake_a_slow_checkpoint(launcher):
    first = inject(hold_checkpoints_until_model_of, 10)
    run = launcher.run("log.eval_interval=2", "log.checkpoint_interval=6", first=first, code=0)
    assert steps_saved(run.log_dir) == [6, 12]
    assert sum("Saved model" in line for line in run.log) == 6


def room_for_one_write(winner):
    """Make a checkpoint and a best model collide on a disk that has room for only one unfinished file."""
    strike = arm("seen a collision")
    is_writing = threading.Event()
    has_room = threading.Event()
    has_collided = threading.Event()

    @replacing(torch, "save")
    def save(original, content, file):
        kind = "model" if "val_loss" in content else "checkpoint"
        if kind == winner:
            is_writing.set()
            assert has_collided.wait(10), "the writes do not overlap"
            time.sleep(0.3)
            has_room.set()
        elif not has_room.is_set():
            is_writing.wait(10)
            strike()
            has_collided.set()
            raise OSError(errno.ENOSPC, "No space left on device")
        original(content, file)


@pytest.mark.parametrize("winner", ["model", "checkpoint"])
def test_both_files_are_saved_on_a_disk_with_room_for_one_write_at_a_time(launcher, tmp_path, winner):
    run_in(tmp_path, launcher, *SAVING, "train.n_steps=10", code=0)
    run = run_in(tmp_path, launcher, *SAVING, first=inject(room_for_one_write, winner), code=0)
    assert steps_saved(tmp_path) == [5, 10, 12]
    assert read_score(run.dir).step == 12
