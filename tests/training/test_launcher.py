"""The tests' own tools: the fork server, and the faults that they inject."""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest
from loguru import logger

from decent import DecentDP, DiLoCo
from decent.run.reporting.run_log import log_to_terminal
from tests.support import fork_server
from tests.support.faults.losses import spoil_gradients
from tests.support.faults.processes import CRASH, send_signal
from tests.support.faults.speed import slow_forward
from tests.support.faults.startup import break_imports_on_demand
from tests.support.injection import NeverStruck, inject, inject_at_startup, replacing, require_strikes
from tests.support.launcher import INFO_PREFIX, wait_until


def outlive_timeout():
    signal.alarm(0)
    time.sleep(3)
    os._exit(7)


@pytest.mark.extended
def test_late_reply_does_not_reach_the_next_run(launcher, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(fork_server, "REPLY_MARGIN_S", 0)
        with pytest.raises(AssertionError, match="has not answered"):
            launcher.run(first=inject(outlive_timeout), timeout_s=1)

    assert launcher.run(first=CRASH).codes == [137]


def print_around_another_line():
    class Interrupted:
        def __str__(self):
            os.write(2, b"from native code\n")
            thread = threading.Thread(target=logger.info, args=["from another thread"])
            thread.start()
            thread.join()
            return "second"

    log_to_terminal(SimpleNamespace(rank=0))
    print("first", Interrupted(), file=sys.stderr)
    print("unfinished", end="", file=sys.stderr, flush=True)


def test_printed_line_is_not_torn_by_another_writer(launcher):
    """The tests read what their injected code prints, while a background thread may log that it has saved."""
    run = launcher.run(first=inject(print_around_another_line) + CRASH)
    lines = re.sub(INFO_PREFIX, "", run.stderr[0]).splitlines()
    assert lines == ["from native code", "from another thread", "first second", "unfinished"]


def test_fault_happens_on_its_rank_only(launcher):
    run = launcher.run(n=2, first=inject(send_signal, signal.SIGKILL).on_rank(1) + CRASH)
    assert run.codes == [137, -signal.SIGKILL]


def test_fault_happens_before_its_call(launcher):
    first = inject(slow_forward, sequence_s=0.005) + CRASH.at_call(8, DecentDP, "mix").on_rank(0)
    run = launcher.run("log.interval=1", first=first, code=137)
    assert "Trained to step 7" in run.stderr[0]
    assert "Trained to step 8" not in run.stderr[0]
    assert run.metrics[0]["ms_per_step"] >= 40  # eight sequences


def wait_for_end_of_store():
    def has_ended():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(os.environ["MASTER_PORT"]))) != 0

    wait_until(has_ended)


@pytest.mark.extended
def test_failing_worker_ends_its_siblings_and_their_store_but_no_other_node(launcher):
    program = CRASH.on_rank(1) + inject(wait_for_end_of_store)
    run = launcher.run_instead(program, n=4, nodes=2, ends_siblings=True)
    assert run.codes == [-signal.SIGTERM, 137, 0, 0]


def replace_a_method_of_diloco():
    @replacing(DiLoCo, "mix")
    def mix(original, model):
        original(model)


UNREACHED_FAULTS = {
    "late call": (CRASH.at_call(99, DecentDP, "mix"), "call 99 of mix"),
    "absent rank": (CRASH.on_rank(1), "on rank 1"),
    "late call on a rank": (CRASH.at_call(99, DecentDP, "mix").on_rank(0), "call 99 of mix"),
    "unused replacement": (inject(replace_a_method_of_diloco), "replace_a_method_of_diloco"),
    "condition": (inject(spoil_gradients, steps=[99]), "spoil_gradients"),
}


@pytest.mark.extended
@pytest.mark.parametrize(("fault", "name"), UNREACHED_FAULTS.values(), ids=UNREACHED_FAULTS)
def test_fault_that_never_strikes_fails_its_test_unless_it_may(launcher, fault, name):
    with pytest.raises(NeverStruck, match=name):
        launcher.run("train.n_steps=3", first=fault, code=0)
    launcher.run("train.n_steps=3", first=fault.may_not_strike(), code=0)


def test_fault_in_new_processes_must_strike_in_one_of_them(tmp_path):
    env = inject_at_startup(tmp_path, inject(break_imports_on_demand))
    env["DECENT_JOIN_NOTES"] = "notes"

    def start_worker():
        subprocess.run([sys.executable, "-c", ""], cwd=tmp_path, env=os.environ | env, check=True)

    start_worker()
    with pytest.raises(NeverStruck, match="break_imports_on_demand"):
        require_strikes(tmp_path)

    (tmp_path / "broken").touch()
    start_worker()
    require_strikes(tmp_path)
