"""A run removes and overwrites only files that this program has written."""

import shutil

import pytest

from decent.run.checkpoint import manager
from tests.support.checkpoints import SAVING, rewind, run_in, steps_saved
from tests.support.faults.disks import finish_saves_at_once
from tests.support.faults.processes import set_attribute
from tests.support.injection import inject

pytestmark = pytest.mark.extended

IN_CHECKPOINT_DIRECTORY = [
    ".conda/envs/notes.txt",
    ".git/HEAD",
    ".step-by-step/notes.txt",
    ".left-overs/island-00000/state.json",
    "step-two/worker-00000.pt",
    "step-000000003/notes.txt",
    "step-000000005/notes.txt",
]
IN_RUN_DIRECTORY = [".notes.tmp", ".notes.txt.12.tmp", "best_model-step-12.pth"]


@pytest.fixture(scope="module")
def finished(launcher):
    return launcher.run(*SAVING, code=0)


def write_files(directory, names):
    paths = [directory / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("mine")
    return paths


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_files_beside_and_inside_checkpoints_survive(launcher, finished, tmp_path):
    """The checkpoint directory is a link to a scratch disk. Going back to step 10 also renames the best model."""
    run_dir = rewind(finished, tmp_path / "log", to_step=10) / "run"
    scratch = (run_dir / "checkpoint").rename(tmp_path / "scratch")
    (run_dir / "checkpoint").symlink_to(scratch)
    users_files = write_files(scratch, IN_CHECKPOINT_DIRECTORY) + write_files(run_dir, IN_RUN_DIRECTORY)
    leftovers = write_files(scratch, ["step-000000011/worker-00000.pt"]) + write_files(run_dir, [".config.toml.7.tmp"])

    run_in(tmp_path / "log", launcher, "log.keep_checkpoints=1", code=0)

    assert [path for path in users_files if not path.exists() or path.read_bytes() != b"mine"] == []
    assert [path for path in leftovers if path.exists()] == []
    assert steps_saved(tmp_path / "log") == [12]


def test_copied_and_linked_checkpoints_survive(launcher, finished, tmp_path):
    checkpoints = rewind(finished, tmp_path / "log", to_step=10) / "run/checkpoint"
    copy = shutil.copytree(checkpoints / "step-000000005", checkpoints / "step-000000005-good")
    archived = (checkpoints / "step-000000005").rename(tmp_path / "archived")
    (checkpoints / "step-000000005").symlink_to(archived)
    before = contents(copy)

    run_in(tmp_path / "log", launcher, "log.keep_checkpoints=1", code=0)
    assert contents(copy) == contents(archived) == before


def test_checkpoints_by_the_timer_push_out_none_that_was_asked_for(launcher, tmp_path):
    in_every_step = inject(set_attribute, manager, "LONGEST_S", 1e-6) + inject(finish_saves_at_once)
    options = ("log.checkpoint_interval=4", "log.keep_checkpoints=3")
    run_in(tmp_path, launcher, *options, first=in_every_step, code=0)
    assert steps_saved(tmp_path) == [4, 8, 12]


@pytest.mark.parametrize("link", ["log", "log/run", "log/run/checkpoint"])
def test_dangling_link_is_named_with_its_target(launcher, tmp_path, link):
    (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / link).symlink_to(tmp_path / "scratch/purged")

    run = run_in(tmp_path / "log", launcher, code=2)
    assert f"is a link to {tmp_path}/scratch/purged, which does not exist" in run.stderr[0]
