"""Disks that are too small for a run's checkpoints: the warning before training, and which checkpoints give way."""

import re
import shutil

import pytest

from tests.support.checkpoints import run_on_disks, steps_saved

pytestmark = [pytest.mark.extended, pytest.mark.fault]

EVERY_THIRD_STEP = ("log.checkpoint_interval=3", "log.keep_checkpoints=3")


def room_for(n_checkpoints, *, on):
    """Return code after which the disk with this name holds only so many checkpoints."""
    return f"""
import errno
from decent.run.checkpoint import storage
def write_worker(folder, *args, original=storage.write_worker):
    others = [index for index in folder.parent.glob("step-*/index.json") if index.parent != folder]
    if folder.parents[2].name == {on!r} and len(others) >= {n_checkpoints}:
        raise OSError(errno.ENOSPC, "No space left on device")
    return original(folder, *args)
storage.write_worker = write_worker
"""


def test_older_checkpoint_gives_way_once_for_all_ranks_and_only_on_the_full_disk(launcher, tmp_path):
    disks = [tmp_path / "large", tmp_path / "small"]
    _, small = run_on_disks(launcher, disks, *EVERY_THIRD_STEP, n=4, first=room_for(2, on="small"), code=0)
    assert [steps_saved(disk) for disk in disks] == [[6, 9, 12], [9, 12]]
    assert sum("The disk is full" in line for line in small.log) == 2


def test_permanent_and_newest_checkpoints_stay_although_saving_fails(launcher, tmp_path):
    disks = [tmp_path / "large", tmp_path / "small"]
    report = """
import contextlib
from decent import Checkpoints
@contextlib.contextmanager
def running(self, original=Checkpoints.running):
    with original(self):
        yield
    print(f"saved here: {self.is_saved_here}, error: {self.last_error}", file=sys.stderr)
Checkpoints.running = running
"""
    first = room_for(2, on="small") + report
    large, _ = run_on_disks(launcher, disks, *EVERY_THIRD_STEP, "log.keep_interval=6", n=4, first=first)
    assert [steps_saved(disk) for disk in disks] == [[3, 6, 9, 12], [6, 9]]
    assert (large.dir / "checkpoint/step-000000012-left").exists()

    reports = [re.findall(r"saved here: (\w+), error: .*No space left on device", errors) for errors in large.errors]
    assert reports == [["True"], ["True"], ["False"], ["False"]]


def test_newest_checkpoint_on_all_disks_stays_beside_a_newer_one(launcher, tmp_path):
    """A kill between the two disks' indexes leaves that behind."""
    disks = [tmp_path / "small", tmp_path / "large"]
    keys = ("train.backend=pytorchddp", *EVERY_THIRD_STEP)
    run_on_disks(launcher, disks, *keys, "train.n_steps=6", code=0)
    shutil.rmtree(disks[1] / "run/checkpoint/step-000000006")

    run_on_disks(launcher, disks, *keys, "train.n_steps=9", first=room_for(2, on="small"))
    assert steps_saved(disks[0]) == [3, 6]


# With "auto", the size changes with the codec and the number of fragments. The warning counts those of the start.
METHODS = {
    "gossip": "",
    "ddp": "backend=pytorchddp optim.name=adamw",
    "int8 with islands": "comm_dtype=int8 fragments=2 island_size=2 optim.name=muon",
    "int1": "comm_dtype=int1",
    "streaming with islands": "backend=diloco streaming=true island_size=2",
}


@pytest.mark.parametrize("method", METHODS)
def test_warning_before_training_knows_the_size_of_a_checkpoint(launcher, method):
    no_room = "import shutil, types\nshutil.disk_usage = lambda _: types.SimpleNamespace(total=1, free=0)"
    keys = (f"train.{option}" for option in METHODS[method].split())
    run = launcher.run(*keys, "model.n_embd=128", "train.n_steps=4", n=4, first=no_room, code=0)

    [warning] = [line for line in run.log if "The disk of" in line]
    assert run.log.index(warning) < min(i for i, line in enumerate(run.log) if "Val loss" in line)

    estimate_mb = float(re.findall(r"of about ([\d.]+) MB", warning)[0])
    written_mb = sum(path.stat().st_size for path in run.dir.glob("checkpoint/*/*")) / 1e6
    assert estimate_mb == pytest.approx(written_mb, rel=0.1)
