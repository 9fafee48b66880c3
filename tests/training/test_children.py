"""A run whose batches come from child processes saves after a signal that also reaches them, and leaves none behind."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.checkpoints import run_in, steps_saved
from tests.support.child_forks import EDITS_WITH_CHILDREN
from tests.support.launcher import ROOT, wait_until
from tests.support.sessions import list_session, signal_session
from tests.support.user_edits import before_step, edit_program

pytestmark = [pytest.mark.extended, pytest.mark.linux, pytest.mark.timeout(300)]

PAUSE_STEP = 4
PAUSE = before_step(f"if loop.step == {PAUSE_STEP}: print(flush=True), sys.stdin.readline()")
EXIT_CODES = {signal.SIGINT: -signal.SIGINT, signal.SIGTERM: 143, signal.SIGUSR1: 0, signal.SIGHUP: 129}
KEYS = ("train.n_steps=1000", "log.eval_interval=1000", "log.run_name=run")
PERSISTENT = "DataLoader with persistent workers"

# These forward a signal to each worker's process group.
LAUNCHERS = {
    "torchrun": ("-m", "torch.distributed.run", "--standalone", "--signals-to-handle=SIGINT,SIGTERM,SIGHUP,SIGUSR1"),
    "launch": ("-m", "decent", "launch"),
}


@contextmanager
def paused_run(launcher, row, *edits, keys=KEYS, through=()):
    """Yield a process with a session of its own, once its run waits for a line between two steps, and its directory."""
    place = launcher.place()
    options = edit_program(place / "fork", *EDITS_WITH_CHILDREN[row], PAUSE, *edits)
    arguments = launcher.arguments(None, keys, options["train_py"])
    env = launcher.environment(place, {"PYTHONPATH": str(ROOT)})
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)

    command = [sys.executable, *through, *arguments]
    with subprocess.Popen(command, cwd=place, env=env, text=True, start_new_session=True, **pipes) as process:
        try:
            assert process.stdout.readline(), process.stderr.read()
            assert through or len(list_session(process.pid)) >= 3
            yield process, place
        finally:
            signal_session(process.pid)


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
    for row, quick_signal in zip(EDITS_WITH_CHILDREN, EXIT_CODES, strict=False):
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
    with paused_run(launcher, PERSISTENT, choice) as (worker, place):
        assert_saves(worker, place, signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.parametrize("number", EXIT_CODES, ids=lambda number: number.name)
@pytest.mark.parametrize("name", LAUNCHERS)
def test_run_saves_after_a_signal_to_its_launcher(launcher, name, number):
    slowly = before_step("__import__('time').sleep(0.1)")
    through = (*LAUNCHERS[name], "--nproc_per_node=1")
    with paused_run(launcher, PERSISTENT, slowly, through=through) as (process, place):
        os.killpg(process.pid, number)
        _, stderr = process.communicate("\n")

    [step] = re.findall(r"Stopping on request after step (\d+)", stderr)
    assert steps_saved(place / "log") == [int(step)]


@pytest.mark.slow
def test_signal_to_every_process_ends_the_run_and_its_last_checkpoint_resumes(launcher):
    keys = (*KEYS, "log.checkpoint_interval=2")
    with paused_run(launcher, PERSISTENT, keys=keys) as (worker, place):
        wait_until(lambda: PAUSE_STEP in steps_saved(place / "log"))
        signal_session(worker.pid, signal.SIGTERM)
        _, stderr = worker.communicate("\n")
        assert worker.returncode == 1, stderr

    step = steps_saved(place / "log")[-1]
    resumed = run_in(place / "log", launcher, code=0)
    assert f"step-{step:09d}: step {step}" in resumed.stderr[0]


@pytest.mark.parametrize(
    "row", [pytest.param(row, marks=pytest.mark.slow if row == PERSISTENT else ()) for row in EDITS_WITH_CHILDREN]
)
def test_children_end_when_their_worker_is_killed(launcher, row):
    with paused_run(launcher, row) as (worker, _):
        worker.kill()
        wait_until(lambda: not list_session(worker.pid))
