"""Training needs only tomli and the packages of the paper's authors. Other commands name a missing one in one line."""

import re
import subprocess
import sys
import tomllib
from functools import partial

import pytest
from safetensors.torch import save_file

from data.vocabulary import OwnEncoding, keep_encoding
from tests.support.launcher import ROOT
from tests.support.models import save_model

AUTHORS_PACKAGES = {"torch", "wandb", "tomli_w", "loguru", "datasets", "tqdm", "tiktoken", "pydantic"}
THEIR_DEPENDENCIES = {"numpy", "huggingface_hub", "fsspec"}  # pip installs these with datasets.
ADVICE = "install that package with pip"


def run_without(packages, *arguments):
    """Run a command in a process that cannot import these packages. This one may have imported them already."""
    hide = f"import sys; sys.modules.update(dict.fromkeys({packages!r}))"
    program = f"{hide}; from decent.__main__ import main; sys.exit(main())"
    return subprocess.run([sys.executable, "-c", program, *arguments], cwd=ROOT, capture_output=True, text=True)


def error_line(result):
    assert (result.returncode, result.stderr.count("\n")) == (2, 1), result.stderr
    return result.stderr


@pytest.fixture
def decent():
    """Return a function that runs a command in a process that can import only tomli and the authors' packages."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    hidden = {re.match(r"\w+", line)[0] for line in dependencies} - AUTHORS_PACKAGES - THEIR_DEPENDENCIES - {"tomli"}
    return partial(run_without, hidden)


def test_authors_packages_and_tomli_suffice_for_training(decent, launcher, tmp_path):
    result = decent("train", launcher.config, f"data_dir={launcher.corpus}", f"log_dir={tmp_path}")
    assert result.returncode == 0, result.stderr
    assert list(tmp_path.rglob("best_model.pth"))


def test_training_names_the_package_that_its_initial_weights_need(decent, launcher, tmp_path):
    weights = tmp_path / "a.safetensors"
    save_file(save_model(tmp_path / "a.pth").state_dict(), weights)

    places = (f"data_dir={launcher.corpus}", f"log_dir={tmp_path / 'log'}")
    result = decent("train", launcher.config, *places, f"init_from={weights}")
    assert result.returncode == 2, result.stderr
    assert re.search(f"safetensors.*{ADVICE}", result.stderr)
    assert "Traceback" not in result.stderr


def test_package_that_a_command_imports_at_its_start_is_named(decent):
    result = decent("plot", "log")
    assert result.returncode == 2
    assert re.fullmatch(f"decent plot: .*matplotlib.*{ADVICE}.*\n", result.stderr)


@pytest.mark.parametrize("package", ["safetensors", "tokenizers"])
def test_only_the_export_of_a_run_needs_more_packages(tmp_path, package):
    save_model(tmp_path / "best_model.pth", vocab_size=4096)

    assert re.search(f"{package}.*{ADVICE}", error_line(run_without([package], "export_hf", tmp_path, tmp_path / "hf")))
    assert not list(tmp_path.glob("hf/*"))
    assert run_without([package], "sample", tmp_path, "--tokens=1").returncode == 0


def test_missing_package_is_not_mistaken_for_a_damaged_tokenizer(decent, tmp_path):
    save_model(tmp_path / "best_model.pth")
    keep_encoding(OwnEncoding({"a": 0}), tmp_path)
    (tmp_path / "a.txt").write_text("a")

    assert ADVICE in error_line(decent("sample", tmp_path))
    paths = (f"--input={tmp_path}/a.txt", f"--out={tmp_path}/out", f"--tokenizer={tmp_path}")
    assert ADVICE in error_line(decent("prepare", *paths))
