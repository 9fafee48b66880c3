"""scripts/test.sh, on a small suite: a test that is marked `alone` runs last, and counts in the exit code."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

SUITE = """
import os
import pytest

pytestmark = pytest.mark.slow

def run(name):
    with open("order", "a") as file:
        print(name, "beside others" if "PYTEST_XDIST_WORKER" in os.environ else "alone", file=file)
    assert name != os.environ["FAILING"]

@pytest.mark.alone
def test_large():
    run("large")

def test_small():
    run("small")
"""
BOTH = ["small beside others", "large alone"]


@pytest.mark.parametrize(
    ("arguments", "failing", "order", "code"),
    [
        ("-m slow", "", BOTH, 0),  # The other cases start one process instead of three, which is faster.
        ("-m slow -n 1", "small", BOTH, 1),
        ("-m slow -n 1", "large", BOTH, 1),
        ("-m slow -n 1 -k large", "", BOTH[1:], 0),
        ("-m slow -n 1 -k small", "", BOTH[:1], 0),
        ("tests -n 1", "", [], 5),
    ],
)
def test_large_test_runs_alone_if_it_is_selected(tmp_path, arguments, failing, order, code):
    for name in ("scripts/test.sh", "scripts/environment.sh", "tests/__init__.py", "tests/support/alone.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    with (tmp_path / "scripts/environment.sh").open("a") as file:
        file.write("use_environment() { :; }\n")  # Nothing is installed.
    (tmp_path / "tests/test_suite.py").write_text(SUITE)
    (tmp_path / "order").touch()

    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}  # Others load slowly.
    environment["FAILING"] = failing
    command = ["bash", tmp_path / "scripts/test.sh", *arguments.split()]
    result = subprocess.run(command, env=environment, capture_output=True, text=True)

    assert (tmp_path / "order").read_text().splitlines() == order
    assert result.returncode == code, result.stdout + result.stderr
