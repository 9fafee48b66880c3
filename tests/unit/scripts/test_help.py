"""A command's --help does not wait for large packages, which the commands import lazily."""

import re
import subprocess
import sys

import pytest

from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

LARGE_PACKAGES = {"torch", "pyarrow", "datasets", "wandb", "tokenizers", "huggingface_hub"}


@pytest.mark.parametrize(
    "command", ["sample", "evaluate", "export_hf", "prepare", "launch", "predict", "profile_cluster"]
)
def test_help_imports_no_large_package(command):
    arguments = [sys.executable, "-X", "importtime", "-m", "decent", command, "--help"]
    result = subprocess.run(arguments, cwd=ROOT, capture_output=True, text=True, check=True)

    imported = set(re.findall(r"\| +(\S+)$", result.stderr, re.MULTILINE))
    assert "decent" in imported
    assert imported & LARGE_PACKAGES == set()
