"""Commands skip the garbage collections at exit, and programs that import the project keep theirs."""

import gzip
import subprocess
import sys

import pytest

from tests.support.launcher import ROOT, finish

# Exit handlers run in reverse order, so this one sees what later ones have done.
REPORT_AT_EXIT = """
import atexit, gc, sys
def report(at_start=gc.get_freeze_count()):
    print("frozen:", gc.get_freeze_count() > at_start, file=sys.stderr)
atexit.register(report)
"""


def run_python(program):
    return subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True).stderr


@pytest.mark.parametrize(("opener", "reader"), [("open", open), ("gzip.open", gzip.open)], ids=["plain", "gzip"])
def test_file_that_a_program_leaves_open_is_complete(tmp_path, opener, reader):
    run_python(f"""
import gzip
from decent.files.fast_exit import skip_collection_at_exit
skip_collection_at_exit()
file = {opener}({str(tmp_path / "notes")!r}, "wb")
def note():  # Its globals refer to it, so only a collection frees them.
    file.write(b"last line")
note()
""")
    with reader(tmp_path / "notes", "rb") as file:
        assert file.read() == b"last line"


def test_command_skips_the_collection():
    command = "import runpy; runpy.run_path('scripts/docs.py', run_name='__main__')"
    assert "frozen: True" in run_python(REPORT_AT_EXIT + command)


@pytest.mark.extended
def test_training_skips_the_collection(launcher, tmp_path):
    run = finish(tmp_path, launcher.start(tmp_path, first=REPORT_AT_EXIT))
    assert run.codes == [0]
    assert "frozen: True" in run.errors[0]


@pytest.mark.extended
def test_importing_the_project_and_calling_a_command_leave_the_collector_alone():
    program = """
before = gc.get_threshold()
from decent import *
import scripts.docs, scripts.launch, train
scripts.docs.main([])
assert gc.isenabled() and gc.get_threshold() == before
"""
    assert "frozen: False" in run_python(REPORT_AT_EXIT + program)
