"""Training needs only tomli and the packages of the paper's authors. Other commands name a missing one in one line."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from safetensors.torch import save_file

from data.vocabulary import OwnEncoding, keep_encoding
from tests.support.hidden_packages import run_command_without
from tests.support.injection import inject
from tests.support.launcher import ROOT
from tests.support.models import save_model

AUTHORS_PACKAGES = {"torch", "wandb", "tomli_w", "loguru", "datasets", "tqdm", "tiktoken", "pydantic"}
THEIR_DEPENDENCIES = {"numpy", "huggingface_hub", "fsspec"}  # pip installs these with datasets.
EXPORTS_PACKAGES = ("safetensors", "tokenizers")
ADVICE = "install that package with pip"


def run_without(packages, *arguments):
    """Run a command in a process that cannot import these packages. This one may have imported them already."""
    hide = f"import sys; sys.modules.update(dict.fromkeys({packages!r}))"
    program = f"{hide}; from decent.__main__ import main; sys.exit(main())"
    return subprocess.run([sys.executable, "-c", program, *arguments], cwd=ROOT, capture_output=True, text=True)


def fork_without(launcher, packages, *arguments):
    """Like `run_without`, but faster. It cannot show what the modules need that the fork server has imported."""
    command = inject(run_command_without, packages, [str(argument) for argument in arguments])
    return launcher.run_instead(command, env={"HOME": str(Path.home())})  # GPT-2's tokenizer is cached there.


@pytest.fixture
def further_packages():
    """Return all dependencies but tomli and the authors' packages."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return {re.match(r"\w+", line)[0] for line in dependencies} - AUTHORS_PACKAGES - THEIR_DEPENDENCIES - {"tomli"}


def test_authors_packages_and_tomli_suffice_for_training(further_packages, launcher, tmp_path):
    places = (f"data_dir={launcher.corpus}", f"log_dir={tmp_path}")
    result = run_without(further_packages, "train", launcher.config, *places)
    assert result.returncode == 0, result.stderr
    assert list(tmp_path.rglob("best_model.pth"))


def test_training_names_the_package_that_its_initial_weights_need(further_packages, launcher, tmp_path):
    weights = tmp_path / "a.safetensors"
    save_file(save_model(tmp_path / "a.pth").state_dict(), weights)

    places = (f"data_dir={launcher.corpus}", f"log_dir={tmp_path / 'log'}")
    run = fork_without(launcher, further_packages, "train", launcher.config, *places, f"init_from={weights}")
    [stderr] = run.stderr
    assert run.codes == [2], stderr
    assert re.search(f"safetensors.*{ADVICE}", stderr)
    assert "Traceback" not in stderr


def test_package_that_a_command_imports_at_its_start_is_named(further_packages):
    result = run_without(further_packages, "plot", "log")
    assert result.returncode == 2
    assert re.fullmatch(f"decent plot: .*matplotlib.*{ADVICE}.*\n", result.stderr)


@pytest.mark.parametrize("package", EXPORTS_PACKAGES)
def test_export_names_the_package_that_it_needs(launcher, tmp_path, package):
    save_model(tmp_path / "best_model.pth", vocab_size=4096)
    run = fork_without(launcher, [package], "export_hf", tmp_path, tmp_path / "hf")

    assert re.search(f"{package}.*{ADVICE}", run.error_line())
    assert not list(tmp_path.glob("hf/*"))


def test_sampling_from_a_run_needs_no_package_of_the_export(tmp_path):
    save_model(tmp_path / "best_model.pth", vocab_size=4096)
    result = run_without(EXPORTS_PACKAGES, "sample", tmp_path, "--tokens=1")
    assert result.returncode == 0, result.stderr


def test_missing_package_is_not_mistaken_for_a_damaged_tokenizer(further_packages, launcher, tmp_path):
    save_model(tmp_path / "best_model.pth")
    keep_encoding(OwnEncoding({"a": 0}), tmp_path)
    (tmp_path / "a.txt").write_text("a")

    assert ADVICE in fork_without(launcher, further_packages, "sample", tmp_path).error_line()
    paths = (f"--input={tmp_path}/a.txt", f"--out={tmp_path}/out", f"--tokenizer={tmp_path}")
    assert ADVICE in fork_without(launcher, further_packages, "prepare", *paths).error_line()
