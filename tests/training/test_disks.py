"""Node-local storage: each node keeps its part of a run, and together they resume as if from a shared disk."""

import os
import random
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from config import BACKENDS
from scripts import netlab
from tests.support.checkpoints import assert_equal, rewind, saved_states, steps_saved
from tests.support.launcher import STILL, Run, timeless, wait_until
from tests.system.test_netlab import needs_lab
from tests.training.test_resume import SAVING, assert_means


def run_on_disks(launcher, log_dirs, *overrides, n=0, **options):
    """Run one node per log_dir, by default with one worker each, and return each node's view of the run."""
    for directory in log_dirs:
        for owner in directory.glob("*/owner.json"):
            os.utime(owner, (0, 0))
    nodes = len(log_dirs)
    run = launcher.run(*SAVING, *overrides, n=n or nodes, nodes=nodes, log_dirs=log_dirs, **options)
    return [Run(run.codes, run.errors, directory) for directory in log_dirs]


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
}


@pytest.mark.parametrize("case", CASES)
def test_resumed_run_is_bitwise_identical(launcher, tmp_path, case):
    """A run that is killed while both disks write the checkpoint of step 10 resumes from step 5.

    That step is inside an accum_steps = 3 window and a gossip_every = 4 cycle. Later checkpoints must match too, so
    that the run could resume again. Each island has two nodes that share a disk.
    tests/multirank/test_resumed_exchange.py covers other topologies and dtypes.
    """
    changes = ("train.global_batch_size=12", "train.n_steps=14", "train.optim.accum_steps=3", *CASES[case])
    # Make the gradients fill several buckets.
    small_buckets = "import decent\ndecent.allreduce_dp.BUCKET_MB['gloo'] = 0.01"
    nodes_per_disk = 2 if case == "islands" else 1

    def run(*disks):
        log_dirs = [disk for disk in disks for _ in range(nodes_per_disk)]
        overrides = (*changes, "model.dropout=0.1", "log.eval_interval=4")
        return run_on_disks(launcher, log_dirs, *overrides, n=4, first=small_buckets)[::nodes_per_disk]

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


def test_index_on_one_disk_serves_all_nodes(launcher, two_nodes, tmp_path):
    """A kill may leave only one index. The second node must not fall back to the mean because it lacks its own."""
    a, b = (rewind(run, tmp_path / run.log_dir.name) for run in two_nodes)
    (b / "run/checkpoint/step-000000012/index.json").unlink()
    resumed = run_on_disks(launcher, [a, b], code=0)
    assert "from the mean" not in resumed[0].errors[0]
    assert steps_saved(b) == [5, 10, 12]


def test_node_with_an_empty_disk_loses_no_steps(launcher, two_nodes, tmp_path):
    """Rank 0 is on a new node, and another node has the run. Then a third node joins."""
    surviving_disk = rewind(two_nodes[1], tmp_path / "b")
    before = saved_states(Run([], [], surviving_disk))
    new, old = run_on_disks(launcher, [tmp_path / "new", surviving_disk], "train.n_steps=13", *STILL, code=0)
    assert "(no disk has the files of workers 0), and this run has 2 workers: all start from the mean" in new.errors[0]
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


def test_two_runs_of_one_name_are_refused(launcher, tmp_path):
    disks = [tmp_path / "a", tmp_path / "b"]
    for disk in disks:
        run_on_disks(launcher, [disk], "train.n_steps=5", code=0)
    assert "the nodes hold different runs of this name" in run_on_disks(launcher, disks, code=2)[0].errors[0]


@pytest.mark.parametrize(
    ("setting", "parts"),
    [
        ("data_dir=/absent", ["rank 1 on ", "/absent/train.bin: no such file"]),
        ("train.n_steps=3", ["train.n_steps is 3 on rank 1 ", "on rank 0"]),
    ],
)
def test_invalid_input_is_reported_on_the_node_that_has_it(launcher, tmp_path, setting, parts):
    """That node's terminal does not show the output of rank 0."""
    run = run_on_disks(launcher, [tmp_path / "a", tmp_path / "b"], last_rank=(setting,), code=2)[0]
    assert all(part in errors for part in parts for errors in run.errors)


def worker_pids(place):
    """Return the process IDs of the workers of the run in `place`, excluding torchrun."""
    pids = []
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may have exited.
            command = (directory / "cmdline").read_bytes().decode(errors="replace")
            if f"log_dir={place}/log" in command and "torch.distributed.run" not in command and "netlab" not in command:
                pids.append(int(directory.name))
    return pids


LAB_CASES = {  # nodes, workers on each
    "one disk": (1, 2, []),
    "All-Reduce": (2, 1, ["train.backend=pytorchddp", "model.dropout=0.1"]),
    "islands": (2, 2, ["train.island_size=node", "train.topology=exp"]),
    "int8": (4, 1, ["train.comm_dtype=int8", "train.optim.name=muon", "train.topology=None"]),
    "four with All-Reduce": (4, 1, ["train.backend=pytorchddp", "model.dropout=0.1"]),
}


@needs_lab
@pytest.mark.fault
@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("case", LAB_CASES)
def test_run_killed_at_ten_random_times_is_bitwise_identical(launcher, tmp_path, case):
    """All nodes are killed at once, during startup, a step, a save or an evaluation."""
    nodes, procs, changes = LAB_CASES[case]
    uninterrupted = tmp_path / "uninterrupted"
    killed = tmp_path / "killed"
    overrides = "train.n_steps=2500 log.eval_interval=40 log.checkpoint_interval=15 log.run_name=run".split() + changes

    def start(place):
        place.mkdir(exist_ok=True)
        for owner in place.glob("log.node*/run/owner.json"):
            os.utime(owner, (0, 0))
        options = [f"--nodes={nodes}", f"--procs={procs}", f"--own={place}/log"]
        program = launcher.arguments(None, (*overrides, f"log_dir={place}/log"))
        command = [sys.executable, netlab.__file__, "run", *options, "--", *program]
        with open(place / "out", "a") as out:
            return subprocess.Popen(command, cwd=place, env=launcher.environment(place, None), stdout=out, stderr=out)

    def latest_checkpoint():
        return sorted(path.parent.name for path in killed.glob("log*/*/checkpoint/step-*/index.json"))[-1:]

    assert start(uninterrupted).wait() == 0, (uninterrupted / "out").read_text()

    seed = time.time_ns()
    rng = random.Random(seed)
    print(f"seed {seed}")
    for i in range(10):
        before = latest_checkpoint()
        process = start(killed)
        if i % 4:  # Kill it during training, once it is further than in the previous start.
            wait_until(lambda before=before: latest_checkpoint() > before, 300)
        wait_until(lambda: len(worker_pids(killed)) >= nodes * procs, 300)
        time.sleep(rng.uniform(0, 0.3 if i % 4 else 5))  # The longer delay mostly ends during startup.
        assert process.poll() is None, f"ended before kill {i + 1}: give it more steps"
        for pid in worker_pids(killed):
            os.kill(pid, signal.SIGKILL)
        assert process.wait(60) != 0
    assert start(killed).wait() == 0, (killed / "out").read_text()
    for i in range(nodes):
        runs = [Run([0], [], place / f"log.node{i}") for place in (killed, uninterrupted)]
        assert timeless(runs[0]) == timeless(runs[1])
        assert_equal(saved_states(runs[0]), saved_states(runs[1]))
