"""Node-local storage: each node keeps its part of a run, and together they resume as if from a shared disk."""

import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from config import BACKENDS
from decent import allreduce_dp
from tests.support.checkpoints import assert_equal, assert_means, rewind, run_on_disks, saved_states, steps_saved
from tests.support.faults.processes import record_pid, recorded_pids
from tests.support.fork_server import START_TIMEOUT_S
from tests.support.injection import inject
from tests.support.launcher import STILL, Run, timeless, wait_until
from tests.support.long_form import IS_LONG


@pytest.fixture(scope="module")
def two_nodes(launcher):
    """An uninterrupted run on two nodes. Copy it before resuming."""
    return run_on_disks(launcher, [launcher.place() / node for node in "ab"], code=0)


CASES = {  # A new backend is included automatically.
    name: [f"train.backend={name}", *(f"train.{key}=4" for key in BACKENDS[name].keys if key.endswith("_every"))]
    for name in sorted(BACKENDS.keys() - {"decentdp"})
} | {
    "pytorchddp": ["train.backend=pytorchddp", "train.optim.name=adamw"],
    "int8": ["train.topology=None", "train.comm_dtype=int8", "train.optim.name=muon", "train.gossip_every=4"],
    "islands": ["train.topology=exp", "train.island_size=2", "train.gossip_every=4"],
    "diloco": ["train.backend=diloco", "train.outer_every=5", "train.comm_dtype=int8"],
    "streaming": ["train.backend=diloco", "train.streaming=true", "train.island_size=2", "train.fragments=4"],
}


def use_small_buckets():
    """Make the gradients fill several buckets."""
    allreduce_dp.BUCKET_MB["gloo"] = 0.01


@pytest.mark.parametrize("case", CASES)
def test_resumed_run_is_bitwise_identical(launcher, tmp_path, case):
    """A run that is killed while both disks write the checkpoint of step 10 resumes from step 5.

    That step is inside an accum_steps = 3 window and a gossip_every = 4 cycle. Later checkpoints must match too, so
    that the run could resume again. Each island has two nodes that share a disk.
    tests/multirank/test_resumed_exchange.py covers other topologies and dtypes.
    """
    changes = ("train.global_batch_size=12", "train.n_steps=14", "train.optim.accum_steps=3", *CASES[case])
    nodes_per_disk = 2 if case == "islands" else 1

    def run(*disks):
        log_dirs = [disk for disk in disks for _ in range(nodes_per_disk)]
        overrides = (*changes, "model.dropout=0.1", "log.eval_interval=4")
        return run_on_disks(launcher, log_dirs, *overrides, n=4, first=inject(use_small_buckets))[::nodes_per_disk]

    uninterrupted = run(tmp_path / "a", tmp_path / "b")
    metrics = timeless(uninterrupted[0])

    a, b = (rewind(disk, tmp_path / f"{disk.log_dir.name}2", to_step=5) for disk in uninterrupted)
    (b / "run/checkpoint/step-000000010").mkdir()
    for disk in (a, b):
        (disk / "run/best_model.pth").unlink()

    for resumed, expected in zip(run(a, b), uninterrupted, strict=True):
        assert timeless(resumed) == timeless(expected) == metrics  # Repeated evaluations are recorded only once.
        assert sum("Resumed from" in line for line in resumed.log) == 1
        assert steps_saved(resumed.log_dir) == [5, 10, 14]
        for step in (10, 14):
            assert_equal(saved_states(resumed, step), saved_states(expected, step))
        assert_equal(*(torch.load(disk.dir / "best_model.pth", weights_only=True) for disk in (resumed, expected)))


@pytest.mark.extended
def test_index_on_one_disk_serves_all_nodes(launcher, two_nodes, tmp_path):
    """A kill may leave only one index. The second node must not fall back to the mean because it lacks its own."""
    a, b = (rewind(run, tmp_path / run.log_dir.name) for run in two_nodes)
    (b / "run/checkpoint/step-000000012/index.json").unlink()
    resumed = run_on_disks(launcher, [a, b], code=0)
    assert "from the mean" not in resumed[0].stderr[0]
    assert steps_saved(b) == [5, 10, 12]


@pytest.mark.extended
def test_node_with_an_empty_disk_loses_no_steps(launcher, two_nodes, tmp_path):
    """Rank 0 is on a new node, and another node has the run. Then a third node joins."""
    surviving_disk = rewind(two_nodes[1], tmp_path / "b")
    before = saved_states(Run([], [], surviving_disk))
    new, old = run_on_disks(launcher, [tmp_path / "new", surviving_disk], "train.n_steps=13", *STILL, code=0)
    assert "from the mean" in new.stderr[0]
    assert [metrics["step"] for metrics in new.metrics] == [5, 10, 12, 13]
    assert new.metrics == old.metrics[:3] + new.metrics[3:]
    for run in (new, old):
        [state] = saved_states(run, 13)
        assert_equal(state["model"], before[0]["model"])

    disks = [new.log_dir, tmp_path / "third", old.log_dir]
    options = ("train.n_steps=14", "train.global_batch_size=6")
    runs = run_on_disks(launcher, disks, *options, *STILL, code=0)
    for run in runs:
        [state] = saved_states(run, 14)
        assert_means(state["model"], [before[0]["model"]], atol=1e-7)


@pytest.mark.extended
def test_two_runs_of_one_name_are_refused(launcher, tmp_path):
    disks = [tmp_path / "a", tmp_path / "b"]
    for disk in disks:
        run_on_disks(launcher, [disk], "train.n_steps=5", code=0)
    assert "different runs" in run_on_disks(launcher, disks, code=2)[0].stderr[0]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("setting", "parts"),
    [
        ("data_dir=/absent", ["rank 1", "/absent/train.bin"]),
        ("train.n_steps=3", ["train.n_steps", "rank 1", "rank 0"]),
    ],
)
def test_invalid_input_is_reported_on_the_node_that_has_it(launcher, tmp_path, setting, parts):
    """That node's terminal does not show the output of rank 0."""
    run = run_on_disks(launcher, [tmp_path / "a", tmp_path / "b"], last_rank=(setting,), code=2)[0]
    assert all(part in stderr for part in parts for stderr in run.stderr)


KILL_CASES = {  # disks, workers on each
    "one disk": (1, 2, []),
    "All-Reduce": (4, 1, ["train.backend=pytorchddp", "model.dropout=0.1"]),
    "islands": (2, 2, ["train.island_size=node", "train.topology=exp"]),
    "int8": (4, 1, ["train.comm_dtype=int8", "train.optim.name=muon", "train.topology=None"]),
}
N_KILLS = 40 if IS_LONG else 8


def kill_together(pids):
    """Stop all workers before killing any, so that none outlives another and writes an emergency checkpoint."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)


@pytest.mark.fault
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("case", KILL_CASES)
def test_run_killed_at_random_times_is_bitwise_identical(launcher, tmp_path, case):
    """All nodes are killed at once, during startup, a step, a save or an evaluation.

    The learning rate is constant, so the run's length can be chosen after the kills, however far they have let it get.
    """
    n_disks, workers_per_disk, changes = KILL_CASES[case]
    n_workers = n_disks * workers_per_disk
    overrides = [*changes, "train.lr_schedule.eta_min=1e-2", "log.eval_interval=7", "log.checkpoint_interval=3"]
    killed, uninterrupted = ([tmp_path / f"{name}{disk}" for disk in range(n_disks)] for name in ("killed", "whole"))

    def train(disks, n_steps, **options):
        return run_on_disks(launcher, disks, *overrides, f"train.n_steps={n_steps}", n=n_workers, **options)

    def latest_step():
        return max(step for disk in killed for step in [0, *steps_saved(disk)])

    def train_and_kill(*, after_step, delay_s):
        pid_dir = launcher.place()
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(train, killed, 10**6, first=inject(record_pid, pid_dir), code=-signal.SIGKILL)
            wait_until(lambda: len(recorded_pids(pid_dir)) == n_workers, timeout_s=START_TIMEOUT_S)
            wait_until(lambda: latest_step() >= after_step or running.done())
            time.sleep(delay_s)
            if not running.done():
                kill_together(recorded_pids(pid_dir).values())
            running.result()

    seed = time.time_ns()
    rng = random.Random(seed)
    print(f"seed {seed}")
    for kill in range(N_KILLS):
        is_during_startup = kill % 4 == 0
        train_and_kill(after_step=0 if is_during_startup else latest_step() + 1, delay_s=rng.uniform(0, 0.3))

    # A kill during find_ranks_on_disk() leaves its hidden directory next to the run's.
    for probe in list(tmp_path.glob("killed*/.*")):
        shutil.rmtree(probe)

    n_steps = latest_step() + 10
    resumed_runs = train(killed, n_steps, code=0)
    for resumed, expected in zip(resumed_runs, train(uninterrupted, n_steps, code=0), strict=True):
        assert any("Resumed from" in line for line in resumed.log)
        assert timeless(resumed) == timeless(expected)
        assert_equal(saved_states(resumed), saved_states(expected))
