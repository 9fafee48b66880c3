"""A run's copy of init_from is the same model, and gives way only where that frees room."""

import shutil
from pathlib import Path

import pytest

from decent.run.weights import initial_copy
from decent.run.weights.pretrained import read_model
from tests.support.samples import FILES

pytestmark = pytest.mark.extended


def describe(path):
    model = read_model(path)
    return model.sizes, model.code, model.sum_weights()


@pytest.mark.parametrize(
    "source",
    ["3659a6b2/llama/best_model.pth", "3659a6b2/llama/checkpoint", "57d9c1e0/run/checkpoint", "3c6701d/a/ours"],
)
def test_copy_is_the_model_of_its_source(tmp_path, source):
    initial_copy.write(tmp_path, read_model(FILES / source).to_contents())
    assert describe(tmp_path / initial_copy.DIRECTORY) == describe(FILES / source)


def test_stored_copy_is_the_model_of_its_source():
    assert describe(FILES / "initial_copy/initial_weights") == describe(FILES / "3659a6b2/gpt2/best_model.pth")


def test_copy_stays_if_it_is_a_hard_link_or_on_another_disk(tmp_path):
    shutil.copytree(FILES / "initial_copy", tmp_path, dirs_exist_ok=True)
    copy = tmp_path / "initial_weights/best_model.pth"
    assert not initial_copy.give_way(tmp_path, to=Path("/dev"))

    (tmp_path / "source.pth").hardlink_to(copy)
    assert not initial_copy.give_way(tmp_path, to=tmp_path / "checkpoint")

    (tmp_path / "source.pth").unlink()
    assert initial_copy.give_way(tmp_path, to=tmp_path / "checkpoint")
    assert not copy.exists()
