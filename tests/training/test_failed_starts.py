"""Starts that fail before the failure detector runs. Every rank must have the cause, whichever of them is slow."""

import builtins
import errno
import json
import os
import signal
import socket
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pytest
import torch.distributed as dist

from decent import World
from decent.ranks.connecting import failed_start, rendezvous
from decent.ranks.networking import network, store
from decent.run import failure
from tests.support.faults.peers import name_nodes
from tests.support.faults.processes import (
    create_file,
    record_pid,
    recorded_pids,
    set_attribute,
    set_variables,
    wait_for_file,
)
from tests.support.injection import Injection, current_rank, inject, replacing
from tests.support.launcher import open_launcher, wait_until

pytestmark = pytest.mark.fault

DELAY = inject(time.sleep, 0.1)  # In this time, ranks that do not wait for the slow one have exited.
OLD_DRIVER = "node1 has an NVIDIA driver for an older CUDA"

# Everything by which a starting rank affects another, or depends on one.
OPERATIONS = {
    "_connect_to_store": rendezvous,
    **dict.fromkeys(("set", "get", "multi_get", "add", "check", "wait"), dist.Store),
    "_probe": network,
    "_report": failure,
    "_exit": os,
}

LAUNCHERS = {
    "torchrun": {"ends_siblings": True},
    "bare": {"rank_0_hosts_store": True},
}


def refuse_connections():
    @replacing(socket, "create_connection")
    def create_connection(*_):
        raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))


def have_old_driver():
    @replacing(rendezvous, "explain_old_driver")
    def explain_old_driver(*_):
        return OLD_DRIVER


class Scenario(NamedTuple):
    fault: Injection  # of the second node's first rank
    cause: str
    exit_code: int


SCENARIOS = {
    "unreachable": Scenario(inject(refuse_connections), "node1 cannot reach node0", exit_code=1),
    "driver": Scenario(inject(have_old_driver), OLD_DRIVER, exit_code=2),
}


def record_operations():
    def record(name):
        @replacing(OPERATIONS[name], name)
        def operation(original, *args, **options):
            with Path(f"operations{current_rank()}").open("a") as file:
                print(name, file=file)
            return original(*args, **options)

    for name in OPERATIONS:
        record(name)


RECORDING = inject(record_operations).may_not_strike()


def read_operations(run, rank):
    """Return the names of a rank's operations in a run with RECORDING."""
    return (run.cwd / f"operations{rank}").read_text().split()


def name_error_file():
    """Let every rank leave its cause in a file, as it does for torchrun."""
    set_variables(TORCHELASTIC_ERROR_FILE=f"error{current_rank()}.json")


def fail_to_start(launcher, scenario, launched_by, first):
    """Start two nodes with two workers each, check that all get the scenario's cause, and return the run."""
    fault, cause, exit_code = SCENARIOS[scenario]
    setup = inject(name_nodes) + inject(name_error_file) + fault.on_rank(2)
    env = {"GLOO_SOCKET_IFNAME": network.LOOPBACK_INTERFACE}  # The nodes probe each other only on a known interface.
    run = launcher.run(n=4, nodes=2, env=env, first=setup + first, **LAUNCHERS[launched_by])

    context = (first, run.codes, run.stderr)
    assert cause in run.stderr[0], context
    assert all(cause in line for line in "".join(run.stderr).splitlines()), context
    for rank in range(4):
        report = json.loads((run.cwd / f"error{rank}.json").read_text())
        assert cause in report["message"]["message"], context
    for node_codes in (run.codes[:2], run.codes[2:]):
        assert set(node_codes) - {-signal.SIGTERM} == {exit_code}, context
    return run


def test_slow_rank_reads_the_cause_before_the_store_ends(launcher):
    fail_to_start(launcher, "unreachable", "bare", DELAY.at_call(4, dist.Store, "multi_get").on_rank(3))


def test_slow_rank_0_prints_the_cause_before_its_agent_ends_it(launcher):
    fail_to_start(launcher, "driver", "torchrun", DELAY.at_call(1, failure, "_report").on_rank(0))


def connect():
    with World.from_env().connected():
        pass


def test_slow_rank_0_of_an_own_loop_prints_the_cause_before_its_agent_ends_it(launcher):
    slow_printing = DELAY.at_call(1, builtins, "print").on_rank(0)
    program = inject(have_old_driver).on_rank(1) + slow_printing + inject(connect)
    run = launcher.run_instead(program, n=2, ends_siblings=True)
    assert run.stderr == [f"{OLD_DRIVER}\n", ""]
    assert 2 in run.codes


def connect_and_wait():
    with World.from_env().connected():
        dist.barrier()  # Otherwise one rank may leave while gloo still connects the other.


def test_successful_start_sends_no_confirmation(launcher):
    run = launcher.run_instead(RECORDING + inject(connect_and_wait), n=2, code=0)

    greeting_and_links = 2 * ["set", "multi_get"]
    for rank in range(2):
        assert read_operations(run, rank) == ["_connect_to_store", *greeting_and_links, "_exit"]


@pytest.fixture(scope="module")
def verbose_launcher(tmp_path_factory):
    """Provide a Launcher whose workers show torch's native warnings, as a user's do."""
    with open_launcher(tmp_path_factory.mktemp("verbose"), env={"TORCH_CPP_LOG_LEVEL": "WARNING"}) as launcher:
        yield launcher


@pytest.mark.extended
@pytest.mark.parametrize("silent_rank", [0, 1])
def test_rank_that_never_confirms_changes_neither_message_nor_exit_code(verbose_launcher, silent_rank):
    """A rank of an earlier version leaves at once. If that is rank 0, the store ends. Otherwise the wait times out."""
    leave_once_read = inject(wait_for_file, "has_read") + inject(os._exit, 2)
    first = (
        inject(set_attribute, failed_start, "TIMEOUT_S", 1)
        + inject(have_old_driver)
        + inject(create_file, "has_read").at_call(1, failure, "leave_together").on_rank(1 - silent_rank)
        + leave_once_read.at_call(1, failure, "leave_together").on_rank(silent_rank)
    )
    run = verbose_launcher.run(n=2, first=first, rank_0_hosts_store=True)
    assert OLD_DRIVER in run.error_line()


def leave_a_frozen_rank_0():
    """Stop rank 0's process, and with it the store, until this rank has exited."""
    wait_until(lambda: 0 in recorded_pids(Path()))
    pid = recorded_pids(Path())[0]
    os.kill(pid, signal.SIGSTOP)

    @replacing(os, "_exit")
    def exit_and_wake_rank_0(original, code):
        os.kill(pid, signal.SIGCONT)
        original(code)


def test_failed_start_does_not_wait_for_a_frozen_store(launcher):
    first = (
        inject(set_attribute, failed_start, "TIMEOUT_S", 1)
        + inject(have_old_driver)
        + inject(record_pid, Path())
        + inject(wait_for_file, "is_frozen").at_call(1, failure, "leave_together").on_rank(0)
        + inject(leave_a_frozen_rank_0).at_call(1, failure, "leave_together").on_rank(1)
        + inject(create_file, "is_frozen").at_call(1, failed_start, "_discarding_stderr").on_rank(1)
    )
    run = launcher.run(n=2, first=first, rank_0_hosts_store=True)
    assert OLD_DRIVER in run.error_line()


@pytest.mark.extended
def test_start_fails_if_the_store_freezes_before_the_ranks_have_greeted(launcher):
    first = (
        inject(set_attribute, store, "GRACE_S", 0.5)
        + inject(record_pid, Path())
        + inject(leave_a_frozen_rank_0).at_call(1, rendezvous, "greet").on_rank(1)
    )
    run = launcher.run("train.timeout_s=2", n=2, first=first, rank_0_hosts_store=True)
    assert run.codes[1] == 1
    assert "the rendezvous store on the node of rank 0 has not answered" in run.stderr[1]


def list_delays(run, rank):
    """Return one injection for each operation of a rank in a run with RECORDING, which delays that operation."""
    delays = []
    for name, n_calls in Counter(read_operations(run, rank)).items():
        for n in range(1, n_calls + 1):
            delay = DELAY.at_call(n, OPERATIONS[name], name).on_rank(rank)
            follows_confirmation = name in ("wait", "_exit")  # From then on, an agent may end the rank.
            delays.append(delay.may_not_strike() if follows_confirmation else delay)
    return delays


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scenario", "launched_by"),
    [
        ("unreachable", "torchrun"),
        ("driver", "bare"),
        # The first two tests of this file make the decisive delay in these.
        pytest.param("unreachable", "bare", marks=pytest.mark.slow),
        pytest.param("driver", "torchrun", marks=pytest.mark.slow),
    ],
)
def test_every_rank_has_the_cause_after_a_delay_at_any_operation(verbose_launcher, scenario, launched_by):
    recorded = fail_to_start(verbose_launcher, scenario, "bare", RECORDING)  # Here, no rank is ended early.

    for rank in range(3):  # The operations of rank 3 are among those of rank 2, on the same node.
        for delay in list_delays(recorded, rank):
            fail_to_start(verbose_launcher, scenario, launched_by, delay)
