"""Only workers that `decent join` has started import its package, and they compare its source too."""

import os
import subprocess
import sys

import pytest

from decent.join.notes import worker_environment
from decent.ranks.launch import Notes
from decent.run import code_version
from tests.support.injection import inject, replacing
from tests.support.launcher import ROOT

# This must run in a new process before its imports: the launcher's server has imported much of the project.
WITHOUT_JOIN = "import sys; sys.modules['decent.join'] = None; import train; sys.exit(train.main())"


def run_python(program, launcher, *overrides, env=None):
    command = [sys.executable, "-c", program, launcher.config, f"data_dir={launcher.corpus}", *overrides]
    result = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result


@pytest.mark.extended
def test_run_on_fixed_machines_resumes_and_finishes_without_the_package(launcher, tmp_path):
    place = (f"log_dir={tmp_path}", "log.run_name=run")
    launcher.run(*place, "train.n_steps=5", code=0)
    assert "Resumed from" in run_python(WITHOUT_JOIN, launcher, *place).stderr


def list_hashed_files():
    import train

    @replacing(code_version, "hash_sources")
    def list_and_exit(_original, files, _read):
        print(*files, sep="\n", flush=True)
        os._exit(0)

    train.main()


@pytest.mark.extended
def test_ranks_compare_all_files_that_are_imported_late(launcher, tmp_path):
    program = inject(list_hashed_files).as_code(tmp_path)  # This needs a new process too.
    result = run_python(program, launcher, f"log_dir={tmp_path}", env=worker_environment(Notes(tmp_path)))
    late_files = {str(path) for path in ROOT.glob("decent/join/worker/*.py")}
    assert late_files
    assert late_files <= set(result.stdout.splitlines())
