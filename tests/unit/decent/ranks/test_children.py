"""decent/ranks/children.py, in small programs. tests/training/test_children.py has real runs."""

import multiprocessing
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support import child_programs
from tests.support.launcher import ROOT, wait_until
from tests.support.sessions import list_session, signal_session

pytestmark = [pytest.mark.extended, pytest.mark.linux, pytest.mark.timeout(300)]

START_METHODS = pytest.mark.parametrize("method", multiprocessing.get_all_start_methods())


@contextmanager
def running(method, *names):
    """Yield a process that runs these programs, in a session and a terminal of its own."""
    python = [sys.executable, "-W", "ignore::DeprecationWarning"]  # for a fork with threads
    command = ["setsid", "--ctty", *python, child_programs.__file__, method, *names]
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}

    controller, terminal = os.openpty()
    with subprocess.Popen(command, env=env, text=True, stdin=terminal, **pipes) as process:
        try:
            yield process
        finally:
            signal_session(process.pid)
            os.close(controller)
            os.close(terminal)


@START_METHODS
def test_sound_programs_work_beside_a_stop_request(method):
    with running(method, *child_programs.PROGRAMS) as process:
        stdout, stderr = process.communicate()

    assert stdout.splitlines() == list(child_programs.PROGRAMS), stderr
    assert process.returncode == 0, stderr


@START_METHODS
def test_busy_children_and_their_programs_end_when_the_worker_is_killed(method):
    with running(method, child_programs.DEATH) as process:
        assert process.wait() == -signal.SIGKILL
        wait_until(lambda: not list_session(process.pid))
