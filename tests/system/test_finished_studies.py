"""The commands that repeat a finished study work in the version that they name."""

import re
import subprocess

import pytest

from tests.support.launcher import ROOT
from tests.support.skips import skip_unless_git_checkout

PAGE = (ROOT / "scripts/lab/README.md").read_text()
SCRIPT = re.search("### Finished studies.*?```sh\n(.*?)```", PAGE, re.DOTALL)[1].replace("\\\n", "")
ENTER, *STUDIES = re.findall(r"^[^#\n].*", SCRIPT, re.MULTILINE)


def run(command, directory):
    return subprocess.run(["bash", "-c", command], cwd=directory, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def studies(tmp_path_factory):
    """Provide the directory that the first command creates beside a clone, and enters."""
    skip_unless_git_checkout(ROOT)
    if run("git rev-parse --is-shallow-repository", ROOT).stdout.strip() == "true":
        pytest.skip("this clone lacks the history")

    clone = tmp_path_factory.mktemp("studies") / "clone"
    subprocess.run(["git", "clone", "--quiet", "--no-checkout", ROOT, clone], check=True)
    entered = run(f"{ENTER} && pwd", clone)
    assert entered.returncode == 0, entered.stderr
    return entered.stdout.splitlines()[-1]


def test_study_of_more_machines_prints_the_table_of_the_manual(studies):
    [command] = [command for command in STUDIES if "speedup" in command]
    done = run(command, studies)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("\n") > 3
    assert done.stdout in (ROOT / "docs/results/loss.md").read_text()


def test_programs_of_the_other_studies_load(studies):
    """They run for many minutes, or need root."""
    modules = set(re.findall(r"scripts\.lab\.\w+", SCRIPT))
    assert len(modules) > 1
    done = run(f"python -c 'import {', '.join(modules)}'", studies)
    assert done.returncode == 0, done.stderr


def test_script_of_the_rivals_reads_its_arguments(studies):
    done = run("bash scripts/rivals.sh", studies)
    assert "must be race or pauses" in done.stderr
