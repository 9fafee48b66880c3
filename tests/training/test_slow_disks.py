"""Disks that write checkpoints more slowly than they are due: training goes on where it can, and the log says why."""

import re
import time

import pytest

from decent import DecentDP
from decent.run.checkpoint import manager, storage, writer
from tests.support.checkpoints import run_in, steps_saved
from tests.support.faults.processes import create_file, set_attribute, wait_for_file
from tests.support.injection import inject, replacing

pytestmark = [pytest.mark.extended, pytest.mark.fault]


def test_timer_skips_its_turns_on_all_workers_while_one_is_still_writing(launcher, tmp_path):
    """The timer expires in every step. The first write of rank 1 ends only in step 25, so waiting for it would hang."""
    first = inject(set_attribute, manager, "LONGEST_S", 1e-6)
    first += inject(wait_for_file, "step 25").at_call(1, storage, "write_worker").on_rank(1)
    first += inject(create_file, "step 25").at_call(25, DecentDP, "mix")

    keys = ("train.n_steps=30", "log.eval_interval=100", "log.keep_checkpoints=30")
    run_in(tmp_path, launcher, *keys, n=2, first=first, timeout_s=40, code=0)

    first_step, second_step, *_ = steps_saved(tmp_path)
    assert first_step < 10
    assert second_step >= 25


def write_slowly(duration_s):
    @replacing(storage, "write_worker")
    def write_worker(original, *args):
        time.sleep(duration_s)
        return original(*args)


def test_slow_saves_log_their_duration_and_long_waits_one_warning(launcher):
    first = inject(set_attribute, writer, "_MIN_LOGGED_S", 0.4) + inject(set_attribute, manager, "_LONG_WAIT_S", 0.6)
    run = launcher.run("log.checkpoint_interval=2", n=2, first=first + inject(write_slowly, 0.5), code=0)

    assert sum(bool(re.search(r"Saved checkpoint step-\d+ in \d+ s$", line)) for line in run.log) == 6
    [warning] = [line for line in run.log if "has waited" in line]
    assert "log.checkpoint_interval" in warning


def test_quick_saves_log_neither(launcher):
    run = launcher.run("log.checkpoint_interval=6", code=0)
    assert sum(bool(re.search(r"Saved checkpoint step-\d+$", line)) for line in run.log) == 2
    assert not any("has waited" in line for line in run.log)
