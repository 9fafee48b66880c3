"""Failures that could be pinned on the wrong rank, or answered with the wrong checkpoint."""

import os
import resource
import signal
import sys
import time
from contextlib import nullcontext
from functools import partial
from types import ModuleType

import pytest
import torch
import torch.distributed as dist

from decent import DecentDP, DiLoCo, World
from decent.files import lines
from decent.ranks import groups
from decent.ranks.connecting import failed_start
from decent.ranks.detection.liveness import Liveness, blame
from decent.run.loop import Loop
from tests.support.checkpoints import SAVING, run_in
from tests.support.faults.peers import hear_nothing_from
from tests.support.faults.processes import CRASH, create_file, raise_error, set_attribute, wait_for_file
from tests.support.injection import inject, replacing

pytestmark = [pytest.mark.extended, pytest.mark.fault]


def fail_while_others_wait_in_two_collectives():
    world = World.from_env()
    with world.connected(timeout_s=60):
        group = dist.new_group()
        world.barrier()
        if world.rank == 0:
            world.barrier()
        elif world.rank == 1:
            dist.all_reduce(torch.zeros(1), group=group, async_op=True).wait()
        else:
            time.sleep(0.5)
            raise ValueError("a bug")


def test_rank_in_a_direct_collective_is_not_blamed_for_another_ranks_bug(launcher):
    run = launcher.run_instead(inject(fail_while_others_wait_in_two_collectives), n=3, code=1)
    for stderr in run.stderr[:2]:
        assert stderr.endswith("PeerError: rank 2 failed: a bug\n")


def barrier_without_rank_2():
    world = World.from_env()
    with world.connected(timeout_s=60):
        if world.rank == 2:
            time.sleep(2)
        world.barrier()


def test_survivor_learns_of_a_silent_node_from_the_one_that_notices_it_first(launcher):
    program = inject(hear_nothing_from, rank=2).on_rank(1) + inject(barrier_without_rank_2)
    run = launcher.run_instead(program, n=3, code=1)
    assert "PeerError: lost rank 2 (node silent" in run.stderr[0]


def gather_with_a_wrong_argument(*, waits_for_rank_1):
    world = World.from_env()
    Liveness.TIMEOUT_S = 0.5
    with world.connected(timeout_s=60):
        if world.rank == 0:
            with blame(1, lambda: [1]) if waits_for_rank_1 else nullcontext():
                dist.all_gather([torch.zeros(2), torch.zeros(2)], torch.zeros(3))
        time.sleep(2)


@pytest.mark.parametrize("waits_for_rank_1", [False, True])
def test_wrong_argument_of_a_collective_is_not_blamed_on_a_busy_rank(launcher, waits_for_rank_1):
    run = launcher.run_instead(inject(gather_with_a_wrong_argument, waits_for_rank_1=waits_for_rank_1), n=2)
    assert run.stderr[0].splitlines()[-1].startswith("RuntimeError: ")
    assert "PeerError" not in run.stderr[0]


def leave_early_on_rank_1(wrap):
    # Rank 1's connections stay open, so that only its report can tell: NCCL never notices that a peer has left.
    groups.close_groups = groups.abandon_groups
    world = World.from_env()
    try:
        with world.connected(timeout_s=600):
            model = wrap(torch.nn.Linear(8, 8))
            for _ in range(4 if world.rank == 1 else 9):
                model.mix()
                model.module.weight.data += world.rank
                model.exchange()
            model.wait()
        wait_for_file("rank 0 has noticed")
    finally:
        create_file("rank 0 has noticed")


@pytest.mark.parametrize("wrap", [DecentDP, partial(DiLoCo, every=2)], ids=["gossip", "DiLoCo"])
def test_rank_that_leaves_its_loop_early_is_named_at_once(launcher, wrap):
    run = launcher.run_instead(inject(leave_early_on_rank_1, wrap), n=2, timeout_s=15)
    assert run.codes == [1, 0], run.stderr
    assert "rank 1 finished" in run.stderr[0]


def test_error_on_all_ranks_keeps_a_traceback(launcher):
    run = launcher.run(n=2, first=inject(raise_error, RuntimeError("a bug")).at_call(3, DecentDP, "mix"), code=1)
    assert "RuntimeError: a bug" in "".join(run.stderr)


def test_checkpoint_that_a_run_started_from_beats_an_early_emergency_checkpoint(launcher, tmp_path):
    source = launcher.run(*SAVING, n=2, code=0).dir / "checkpoint/step-000000005"
    kill = CRASH.at_call(3, DecentDP, "mix").on_rank(1)
    run_in(tmp_path, launcher, f"checkpoint={source}", n=2, first=kill)
    assert list(tmp_path.glob("run/checkpoint/*-left"))

    resumed = run_in(tmp_path, launcher, f"checkpoint={source}", n=2, code=0)
    assert f"Resumed from {source}: step 5" in resumed.stderr[0]


def start_like_an_older_version():
    store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]))
    store.set("restart_0/block_0/device/1", '["cpu", "", "host has no GPU"]')
    os._exit(0)


def test_rank_of_an_older_version_is_named_at_once(launcher):
    """It would never open the links on which newer ranks wait."""
    short_exit = inject(set_attribute, failed_start, "TIMEOUT_S", 0.5)  # It never confirms the cause either.
    run = launcher.run(n=2, first=short_exit + inject(start_like_an_older_version).on_rank(1), timeout_s=30)
    assert run.codes == [2, 0], run.stderr
    assert "rank 1 runs another version" in run.stderr[0]


def segfault():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.raise_signal(signal.SIGSEGV)


def test_worker_that_dies_of_a_fatal_signal_leaves_its_python_stack(launcher):
    [stderr] = launcher.run(first=inject(segfault).at_call(2, DecentDP, "mix")).stderr
    _, stack = stderr.split("Segmentation fault")
    assert "train.py" in stack


# --- The last line of train.log ---


def write_lines_slowly():
    @replacing(lines, "append_line")
    def append_line(original, *args):
        time.sleep(0.3)
        original(*args)


def close_the_reader_of_stderr():
    """As when the `tee` or the SSH connection that a run prints to has ended."""
    reader, writer = os.pipe()
    os.dup2(writer, sys.stderr.fileno())
    os.close(reader)


def import_a_directory_named_wandb():
    sys.modules["wandb"] = ModuleType("wandb")


@pytest.mark.parametrize(
    "obstacle",
    [
        inject(close_the_reader_of_stderr),
        inject(import_a_directory_named_wandb),
        inject(raise_error, KeyError("another bug")).at_call(1, Loop, "log_failure"),
    ],
    ids=["stderr is broken", "wandb has no attributes", "the closing lines fail"],
)
def test_error_reaches_the_log_although_the_rest_of_its_report_fails(launcher, obstacle):
    failure = obstacle + inject(raise_error, ValueError("a bug"))
    run = launcher.run(first=inject(write_lines_slowly) + failure.at_call(3, DecentDP, "mix"), code=1)
    assert run.log[-1].endswith("a bug")
