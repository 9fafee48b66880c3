"""decent/join/version.py, on two clones of a small repository."""

import re
import shutil
import subprocess

import pytest

from decent.join.version import explain_difference
from decent.run.code_version import Version
from tests.support.versions import find_version

pytestmark = [pytest.mark.extended, pytest.mark.skipif(not shutil.which("git"), reason="needs git")]


def shell(directory, command):
    identity = {
        "GIT_AUTHOR_NAME": "a",
        "GIT_AUTHOR_EMAIL": "a@b",
        "GIT_COMMITTER_NAME": "a",
        "GIT_COMMITTER_EMAIL": "a@b",
    }
    subprocess.run(["env", *map("=".join, identity.items()), "sh", "-ec", command], cwd=directory, check=True)


@pytest.fixture
def clones(tmp_path):
    shell(tmp_path, "git init -q first; cd first; echo 1 | tee model.py train.py notes.md; git add .; git commit -qm a")
    shell(tmp_path, "git clone -q first friend")
    return tmp_path / "first", tmp_path / "friend"


def explain(first, friend):
    return explain_difference(find_version(friend), find_version(first))


def test_changes_are_attributed_to_their_side(clones):
    first, friend = clones
    shell(first, "echo 2 >model.py; echo 2 >notes.md")
    assert "the first machine had uncommitted changes to model.py at" in explain(first, friend)
    assert "this machine has changed" not in explain(first, friend)

    shell(friend, "echo 2 >model.py; rm train.py")
    assert "this machine has changed train.py." in explain(first, friend)
    assert "model.py" not in explain(first, friend)


def test_the_advised_commands_give_the_version_of_the_run(clones):
    first, friend = clones
    shell(first, "echo 2 >model.py; git commit -qam b")
    shell(friend, "echo 3 >model.py; mkdir optim; echo 3 >optim/new.py; echo 3 >notes.txt")

    commands = re.findall(r"`(.*?)`", explain(first, friend))
    shell(friend, "; ".join(commands))
    assert find_version(friend) == find_version(first)
    assert (friend / "notes.txt").exists()


def test_a_side_without_git_is_named(clones, tmp_path):
    first, friend = clones
    assert find_version(tmp_path) == Version()
    assert "this machine has no git checkout" in explain(first, tmp_path)
    assert "the first machine's is not a git checkout" in explain(tmp_path, friend)
