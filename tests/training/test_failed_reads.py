"""Whole runs on a file system whose reads fail."""

import shutil

from decent.run.checkpoint import storage
from decent.run.checkpoint.format import checkpoint_name
from tests.support.checkpoints import run_on_disks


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
