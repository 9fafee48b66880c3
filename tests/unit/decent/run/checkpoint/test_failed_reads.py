"""Retention and the reading of checkpoints, with a failure of each read, listing and stat in turn."""

import errno
import shutil
from itertools import count

import pytest
import torch

from config import Config
from decent.run.checkpoint import retention, storage
from decent.run.checkpoint.format import INDEX, PERMANENT, DamagedCheckpoint, checkpoint_name
from tests.support.faults.reads import NthRead, failing_reads

KEEP_ONE = Config.model_validate({"log": {"keep_checkpoints": 1}})
REMOVALS = {
    "obsolete": lambda folder: retention.remove_obsolete(folder, 7, KEEP_ONE),
    "expendable": lambda folder: retention.remove_expendable(folder, 7, Config(), loss_is_elevated=False),
    "replaced": lambda folder: retention.remove_replaced_emergencies(folder, 7),
    "unfinished": storage.remove_unfinished,
}


def save(folder, step, **about):
    path = folder / checkpoint_name(step, emergency=about.get("left", False))
    worker = storage.write_worker(path, 0, {"model": {"w": torch.tensor(float(step))}})
    storage.write_index(path, step, {"backend": "decentdp", **about}, [worker], here=[0])
    return path


@pytest.fixture
def folder(tmp_path):
    """Return a directory of checkpoints, of which those of steps 1 to 3 are permanent, and that of step 7 is newest."""
    folder = tmp_path / "checkpoint"
    save(folder, 1, permanent=True)
    (save(folder, 2) / PERMANENT).touch()
    save(folder, 3, left=True, permanent=True)
    save(folder, 4)
    save(folder, 5, left=True)
    (save(folder, 6) / INDEX).unlink()
    save(folder, 7)
    return folder


def list_steps(folder):
    return {storage.step_of(path) for path in storage.list_checkpoints(folder)}


@pytest.mark.parametrize("remove", REMOVALS.values(), ids=REMOVALS)
def test_no_failed_read_raises_or_removes_a_checkpoint_that_must_stay(folder, tmp_path, remove):
    for n in count():
        copy = shutil.copytree(folder, tmp_path / str(n))
        fault = NthRead(n, copy)
        with failing_reads(fault):
            remove(copy)

        assert list_steps(copy) >= {1, 2, 3, 7}, fault.struck
        if not fault.struck:
            break
    assert n > 7
    assert len(list(copy.iterdir())) < len(list(folder.iterdir()))  # Without a fault, something is removed.


@pytest.mark.parametrize("operation", ["open", "stat"])
def test_retention_reads_once_and_keeps_what_it_cannot_read(folder, operation):
    failed = []

    def should_fail(this_operation, path):
        if this_operation == operation and f"{checkpoint_name(4)}/" in path:
            failed.append(path)
            return True
        return False

    with failing_reads(should_fail):
        retention.remove_obsolete(folder, 7, KEEP_ONE)
    assert list_steps(folder) == {1, 2, 3, 4, 7}
    assert len(failed) == len(set(failed))


def test_damaged_index_is_removed_in_its_turn(folder):
    (folder / checkpoint_name(4) / INDEX).write_text("{")
    retention.remove_obsolete(folder, 7, KEEP_ONE)
    assert list_steps(folder) == {1, 2, 3, 7}


def test_no_failed_read_changes_which_state_is_read(folder):
    for n in count():
        fault = NthRead(n, folder.parent)
        with failing_reads(fault):
            newest = storage.read_newest_index(folder.parent)
            assert storage.read_worker(newest, 0)["model"]["w"] == 7, fault.struck
        if not fault.struck:
            break
    assert n > 7


def test_directory_that_cannot_be_listed_is_not_empty(folder):
    with pytest.raises(OSError, match=str(folder)), failing_reads(lambda *read: read == ("list", str(folder))):
        storage.list_checkpoints(folder.parent)


def test_run_that_may_be_entered_but_not_listed_has_its_checkpoints(folder):
    run_dir = folder.parent
    expected = storage.list_checkpoints(run_dir)
    with failing_reads(lambda *read: read == ("list", str(run_dir)), errno.EACCES):
        assert storage.list_checkpoints(run_dir) == expected

    with pytest.raises(PermissionError), failing_reads(lambda *read: read == ("list", str(folder)), errno.EACCES):
        storage.list_checkpoints(folder)


def test_lasting_error_names_its_file_and_leaves_the_older_checkpoints_usable(folder):
    newest = folder / checkpoint_name(7)
    with failing_reads(lambda _, path: path.startswith(f"{newest}/")):
        assert storage.list_checkpoints(folder)[-1] == newest
        assert storage.read_newest_index(folder).step == 5
        with pytest.raises(DamagedCheckpoint, match=f"{newest / INDEX}: .*Input/output error"):
            storage.read_index(newest)
