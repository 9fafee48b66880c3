"""Whole runs, with evaluations, saves and retention, whose directory stalls."""

import os
import re
import sys
import threading
import time
from pathlib import Path

import pytest

from decent.run.loop import Loop
from tests.support.checkpoints import run_in, steps_saved
from tests.support.injection import arm, before_call, current_rank, inject

BUSY = ("log.eval_interval=2", "log.checkpoint_interval=3", "log.keep_checkpoints=1", "log.interval=1")
TIMEOUT_S = 6
STALL_S = 8


def while_training(log_dir, on_touch):
    """Call on_touch(operation, path) before each operation on a path in log_dir, from the first step to the exit."""
    has_begun = False

    def notice(operation, path):
        is_path = isinstance(path, str | os.PathLike)
        if has_begun and is_path and os.path.abspath(path).startswith(str(log_dir)):
            on_touch(operation, os.fspath(path))

    def report_calls_of(name):
        original = getattr(os, name)
        setattr(os, name, lambda path, **options: notice(name, path) or original(path, **options))

    sys.addaudithook(lambda event, args: notice(event, args[0]) if args and event.startswith(("open", "os.")) else None)
    for name in ("stat", "lstat", "statvfs", "readlink"):  # They raise no audit event.
        report_calls_of(name)

    @before_call(1, Loop, "next_batch")
    def begin(_):
        nonlocal has_begun
        has_begun = True


def report_touches_of_training_thread(log_dir):
    strike = arm("seen another thread touch the directory")
    is_training = True

    def report(operation, path):
        if threading.current_thread() is not threading.main_thread():
            strike()
        elif is_training:
            print(operation, path, flush=True)

    @before_call(1, Loop, "finish")
    def end(_):
        nonlocal is_training
        is_training = False

    while_training(log_dir, report)


@pytest.mark.parametrize(
    "settings",
    [
        ("train.backend=decentdp",),
        pytest.param(("train.backend=pytorchddp", "log.wandb_log=true"), marks=pytest.mark.extended),
        pytest.param(("train.backend=diloco", "train.outer_every=2", "train.patience=9"), marks=pytest.mark.extended),
    ],
    ids=["gossip", "ddp with wandb", "diloco"],
)
def test_training_thread_does_not_touch_the_run_directory(launcher, tmp_path, settings):
    watch = inject(report_touches_of_training_thread, tmp_path)
    run = run_in(tmp_path, launcher, *BUSY, *settings, n=2, first=watch, env={"WANDB_MODE": "offline"}, code=0)
    assert run.stdout == ["", ""]
    assert steps_saved(tmp_path) == [12]


@pytest.mark.extended
def test_advice_of_a_first_step_does_not_touch_it_either(launcher, tmp_path):
    """A cool-down that branches off a cosine run raises the rate, and the warning names a free directory."""
    source = launcher.compare_with()
    cool_down = ("train.lr_schedule.name=wsd", "train.lr_schedule.decay_steps=4", "train.n_steps=16")
    watch = inject(report_touches_of_training_thread, tmp_path)
    run = run_in(tmp_path, launcher, *cool_down, f"checkpoint={source.dir}", first=watch, code=0)
    assert run.stdout == [""]
    assert any("The cool-down raises" in line for line in run.log)


def stall(log_dir, pattern):
    """Block all ranks' operations for STALL_S, whenever rank 0 comes to a new kind of operation that matches."""
    strike = arm()
    last_stall = Path("stall")  # The ranks share their working directory.
    seen = set()

    def wait(operation, path):
        kind = f"{operation} {re.sub(r'[0-9]+', 'N', os.path.relpath(path, log_dir))}"
        if current_rank() == 0 and re.search(pattern, kind) and kind not in seen:
            seen.add(kind)
            last_stall.touch()
            strike()

        while last_stall.exists() and time.time() < last_stall.stat().st_mtime + STALL_S:
            time.sleep(0.1)

    while_training(log_dir, wait)


@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param(r"os\.remove .*/index\.json", id="in retention", marks=pytest.mark.extended),
        pytest.param("", id="at every kind of operation", marks=pytest.mark.slow),
    ],
)
def test_stall_that_outlasts_the_timeout_does_not_end_the_run(launcher, tmp_path, pattern):
    settings = (*BUSY, f"train.timeout_s={TIMEOUT_S}")
    run = run_in(tmp_path, launcher, *settings, n=2, first=inject(stall, tmp_path, pattern), timeout_s=600, code=0)
    assert [metrics["step"] for metrics in run.metrics] == [2, 4, 6, 8, 10, 12]
    assert steps_saved(tmp_path) == [12]
    assert (run.dir / "best_model.pth").exists()
