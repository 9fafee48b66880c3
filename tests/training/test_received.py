"""Under `decent join`, a worker runs nothing that another one sends, and opens no path that another one chooses."""

import os
import shutil
import sys
import zipfile
from pathlib import Path

import pytest
import torch

from decent.ranks.launch import Note, Notes
from decent.run.loop import Loop
from tests.support.checkpoints import assert_equal
from tests.support.faults.peers import choose_random_names, send_in_place_of
from tests.support.faults.processes import raise_error
from tests.support.friends import Friends
from tests.support.injection import NOTHING, inject

pytestmark = [pytest.mark.extended, pytest.mark.fault, pytest.mark.linux]


@pytest.fixture(scope="module")
def two_at_step_3(launcher, tmp_path_factory):
    directory = tmp_path_factory.mktemp("friends")
    Friends(launcher, directory, "model.n_embd=16").train("ab", until=3)
    return directory


@pytest.fixture
def friends(launcher, two_at_step_3, tmp_path):
    """Provide the machines a and b, which have trained together, and a private copy of that run outside log_dir."""
    shutil.copytree(two_at_step_3, tmp_path, dirs_exist_ok=True)
    shutil.copytree(tmp_path / "b/ours", tmp_path / "private")
    return Friends(launcher, tmp_path, "model.n_embd=16")


def report_access(directory, report):
    """Append to the file `report` each path in a directory that this rank opens, lists, creates or renames."""
    descriptor = os.open(report, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def watch(event, arguments):
        is_access = event in ("open", "os.listdir", "os.scandir", "os.mkdir", "os.rename")
        if is_access and isinstance(arguments[0], str | Path):
            path = Path(os.path.abspath(arguments[0]))
            if path.is_relative_to(directory):
                os.write(descriptor, f"{event} {path}\n".encode())

    sys.addaudithook(watch)


def train_watching(friends, machines, *overrides, rank, first=NOTHING, **options):
    """Train to step 4, and return what a rank has done in the private directory."""
    report = friends.directory / "accesses"
    first += inject(report_access, friends.directory / "private", report).on_rank(rank)
    friends.train(machines, *overrides, until=4, first=first, **options)
    return report.read_text()


@pytest.mark.parametrize("name", ["../private", "theirs"])
def test_run_directory_is_the_one_that_this_machine_has_named(friends, name):
    """The first machine says another name as its setting, in its note, and as that of its directory."""
    Notes(friends.directory / "b/notes").remove(Note.RUN_NAME)
    Notes(friends.directory / "a/notes").write(Note.HAS_TRAINED)
    lie = inject(send_in_place_of, '"ours"', f'"{name}"').on_rank(0)

    assert train_watching(friends, "ab", rank=1, first=lie) == ""
    assert {path.name for path in (friends.directory / "b").iterdir()} == {"ours", "notes"}
    assert friends.saved("b", 4)


def test_probe_for_a_shared_disk_stays_in_log_dir(friends):
    lie = inject(choose_random_names, "./private/probe").on_rank(0)

    assert train_watching(friends, "ab", rank=1, first=lie, code=2) == ""
    assert "private/probe" in friends.run.stderr[1]


def test_only_the_first_machine_opens_the_initial_model(friends):
    private = friends.directory / "private"

    assert train_watching(friends, "cd", f"init_from={private}", rank=1) == ""
    first, friend = (torch.load(friends.directory / f"start{rank}")[1]["model"] for rank in range(2))
    initial = torch.load(private / "best_model.pth", weights_only=True)["model"]
    assert_equal(dict(friend), dict(first))
    assert_equal(dict(friend), {name: tensor.bfloat16().float() for name, tensor in initial.items()})


def test_name_of_a_checkpoint_cannot_be_a_path(friends):
    lie = inject(send_in_place_of, '"step-000000003"', '"../../../private/checkpoint/step-000000003"').on_rank(0)

    assert train_watching(friends, "ab", rank=1, first=lie, code=2) == ""
    assert "../../../private" in friends.run.stderr[1]


def test_paths_of_another_machines_checkpoint_are_not_opened(friends):
    """A newcomer would look there for the tokenizer, and for what an old checkpoint does not record."""
    private = friends.directory / "private"
    lies = [
        (str(friends.directory / "a/ours"), str(private)),
        ('"data_position"', '"unknown"'),
        ('"topology"', '"unheard of"'),
    ]
    first = sum((inject(send_in_place_of, *lie) for lie in lies), NOTHING).on_rank(0)

    assert train_watching(friends, "ac", rank=1, first=first) == ""


def test_final_model_arrives_as_data_and_not_as_a_file(friends):
    path = friends.directory / "a/ours/best_model.pth"
    best = torch.load(path, weights_only=True)
    best["model"]["scalar"] = torch.tensor(3)
    best["model"]["transposed"] = torch.arange(6, dtype=torch.bfloat16).view(2, 3).T
    best["tokenizer"] = {"tokenizer.json": b"{}", "meta.pkl": b"a pickle"}
    torch.save(best, path)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr(archive.namelist()[0].replace("data.pkl", "more.pkl"), "another pickle")

    friends.train("ac", until=3)

    received = friends.directory / "c/ours/best_model.pth"
    assert b"pickle" not in received.read_bytes()
    assert_equal(torch.load(received, weights_only=True), best | {"tokenizer": {"tokenizer.json": b"{}"}})


def test_traceback_cannot_control_the_terminal(launcher):
    quoting_error = inject(raise_error, RuntimeError("from \x1b[2Jben"))
    [stderr] = launcher.run(first=quoting_error.at_call(1, Loop, "next_batch"), code=1).stderr

    assert "\nRuntimeError: from \\x1b[2Jben\n" in stderr
    assert "\x1b" not in stderr
