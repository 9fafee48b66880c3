"""A run whose batches come from child processes saves after a signal that also reaches them, and leaves none behind."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.checkpoints import steps_saved
from tests.support.child_forks import EDITS_WITH_CHILDREN
from tests.support.launcher import ROOT, wait_until
from tests.support.user_edits import before_step, edit_program

pytestmark = [pytest.mark.extended, pytest.mark.linux, pytest.mark.timeout(300)]

PAUSE_STEP = 4
PAUSE = before_step(f"if loop.step == {PAUSE_STEP}: print(flush=True), sys.stdin.readline()")
EXIT_CODES = {signal.SIGINT: -signal.SIGINT, signal.SIGTERM: 128 + signal.SIGTERM, signal.SIGUSR1: 0}


@contextmanager
def paused_run(launcher, row, *edits):
    """Yield a worker with a session of its own, once it waits for a line between two steps, and its directory."""
    place = launcher.place()
    options = edit_program(place / "fork", *EDITS_WITH_CHILDREN[row], PAUSE, *edits)
    arguments = launcher.arguments(None, ("train.n_steps=1000", "log.eval_interval=1000"), options["train_py"])
    env = launcher.environment(place, {"PYTHONPATH": str(ROOT)})
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)

    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=place, env=env, text=True, start_new_session=True, **pipes) as worker:
        try:
            assert worker.stdout.readline(), worker.stderr.read()
            assert len(list_session(worker.pid)) >= 3
            yield worker, place
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)


def list_session(leader):
    """Return the living processes of a session."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            state, _, _, session, *_ = path.read_text().rpartition(")")[2].split()
            if int(session) == leader and state != "Z":
                pids.append(int(path.parent.name))
    return pids


def assert_saves(worker, place, number):
    os.killpg(worker.pid, number)
    _, stderr = worker.communicate("\n")  # This also waits for the children, which share the pipes.

    assert worker.returncode == EXIT_CODES[number], stderr
    [step] = re.findall(r"Stopping on request after step (\d+)", stderr)
    assert steps_saved(place / "log") == [int(step)]
    assert int(step) > PAUSE_STEP
    assert all(" INFO] " in line for line in stderr.splitlines()), stderr


def list_cases():
    """CI gives each row one signal."""
    for row, quick_signal in zip(EDITS_WITH_CHILDREN, EXIT_CODES, strict=True):
        for number in EXIT_CODES:
            marks = () if number == quick_signal else pytest.mark.slow
            yield pytest.param(row, number, id=f"{row}-{number.name}", marks=marks)


@pytest.mark.parametrize(("row", "number"), list(list_cases()))
def test_run_saves_after_a_signal_to_its_process_group(launcher, row, number):
    with paused_run(launcher, row) as (worker, place):
        assert_saves(worker, place, number)


@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.slow)])
def test_run_may_choose_its_start_method_late(launcher, method):
    choice = ("train.py", "        epoch = []", f"        multiprocessing.set_start_method({method!r}); epoch = []")
    with paused_run(launcher, "DataLoader with persistent workers", choice) as (worker, place):
        assert_saves(worker, place, signal.SIGTERM)


@pytest.mark.parametrize("row", EDITS_WITH_CHILDREN)
def test_children_end_when_their_worker_is_killed(launcher, row):
    with paused_run(launcher, row) as (worker, _):
        worker.kill()
        wait_until(lambda: not list_session(worker.pid))
