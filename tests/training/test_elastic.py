"""Elastic training under torchrun. The slow tests use real nodes in network namespaces."""

import json
import re
import subprocess
import sys
import time
from dataclasses import replace
from subprocess import DEVNULL, STDOUT

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import World
from decent.ranks.launch import Launcher
from decent.run.checkpoint.manager import GOSSIP_LAG_STEPS
from decent.run.hardware.batch_split import BatchSplit
from decent.run.start import resolve_topology
from scripts.lab.network import build_lab
from tests.support.faults.startup import pace_steps
from tests.support.injection import inject, inject_at_startup
from tests.support.launcher import finish, wait_until
from tests.support.long_form import IS_LONG
from tests.support.run_dirs import WORLD, make_config

pytestmark = pytest.mark.extended

ELASTIC = {"TORCHELASTIC_MAX_RESTARTS": "9"}
SEPARATE_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
EVAL_INTERVAL = 20  # steps between two evaluations

# The number of workers of each start that has got as far as its batch sizes, which are logged after "Resumed from".
WORKER_COUNT = r"(?s); (\d+) workers(?:(?!Backend:).)*?Global batch"


@pytest.mark.fault
@pytest.mark.timeout(300)
def test_torchrun_does_not_restart_after_invalid_input(launcher, tmp_path):
    options = ("--standalone", "--nproc_per_node=2", "--max-restarts=50")
    run = finish(tmp_path, launcher.start(tmp_path, "train.nsteps=3", torchrun=options))
    assert run.codes != [0]
    assert run.stderr[0].count("train.nsteps") == 1


def test_local_rank_argument_is_accepted(launcher):
    for argument in ("--local-rank=0", "--local_rank=0"):  # python -m torch.distributed.launch, and older ones
        launcher.run(argument, "train.n_steps=3", code=0)


@pytest.mark.parametrize("store_stays", ["True", "False"])
def test_log_says_that_no_node_can_join(launcher, store_stays):
    env = {**ELASTIC, "TORCHELASTIC_USE_AGENT_STORE": store_stays}
    run = launcher.run("train.n_steps=3", env=env, code=0)
    assert ("A node that joins would end this run" in "".join(run.log)) == (store_stays == "True")


@given(n=st.integers(1, 500), world_size=st.integers(1, 64))
def test_local_batch_sizes_differ_by_at_most_one(n, world_size):
    rows = [BatchSplit(n, world_size).rows(rank) for rank in range(world_size)]
    assert [i for part in rows for i in range(n)[part]] == list(range(n))
    sizes = [part.stop - part.start for part in rows]
    assert max(sizes) - min(sizes) <= 1


def test_uneven_local_batches_give_the_mean_over_sequences(launcher):
    """Three workers take 2, 3 and 3 of 8 sequences, so only two of them accumulate gradients."""
    options = ("train.backend=pytorchddp", "train.optim.eps=1e-3", "log.eval_interval=4")
    one = launcher.run(*options)
    three = launcher.run(*options, "train.micro_batch_size=2", n=3, env=ELASTIC, code=0)
    for (val, train), (expected_val, expected_train) in zip(three.losses, one.losses, strict=True):
        assert (val, train) == pytest.approx((expected_val, expected_train), rel=1e-5)


@pytest.mark.parametrize(("n_nodes", "name"), [(1, "exp"), (2, "alternating-exp-ring"), (3, "exp")])
def test_topology_adapts_to_the_number_of_nodes(tmp_path, monkeypatch, n_nodes, name):
    monkeypatch.setattr(World, "all_gather", lambda _, value: [value])
    monkeypatch.setattr(World, "broadcast", lambda _, value, source: value)
    cfg, world = make_config(tmp_path, topology="alternating-exp-ring"), replace(WORLD, world_size=n_nodes)
    assert resolve_topology(replace(world, launcher=Launcher(max_restarts=9)), cfg)[1].train.topology == name
    if name == "exp":
        with pytest.raises(ValueError, match="alternating-exp-ring"):
            resolve_topology(world, cfg)


class Nodes:
    """An elastic run on up to three nodes with local storage. node2 hosts torchrun's store; its logs are checked."""

    def __init__(self, lab, launcher, n_local, override):
        self.lab = lab
        self.place = launcher.place()
        self.n_local = n_local

        options = f"--nnodes=1:3 --nproc_per_node={n_local} --max-restarts=99 --rdzv-backend=c10d"
        options += " --rdzv-endpoint=node2:29400 --rdzv-conf=last_call_timeout=5"
        endless = f"train.n_steps=1000000 log.eval_interval={EVAL_INTERVAL}"
        endless += " log.checkpoint_interval=1000000 train.topology=None"
        train = launcher.arguments(None, (*endless.split(), override))
        self.command = [sys.executable, "-m", "torch.distributed.run", *options.split(), *train]
        paced = inject_at_startup(self.place, inject(pace_steps, self.place, step_s=0.05))
        env = SEPARATE_STORE | paced | {"PYTHONUNBUFFERED": "1"}
        self.env = launcher.environment(self.place, env)
        self.processes = []

    def start(self, *nodes):
        for node in nodes:
            line = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.place / f"pid{node}"), *self.command]
            log_dir = f"log_dir={self.place}/node{node}"
            command = self.lab.command(*line, log_dir, node=f"node{node}", cwd=self.place)
            with open(self.place / f"node{node}.log", "a") as log:
                self.processes.append(subprocess.Popen(command, env=self.env, stdin=DEVNULL, stdout=log, stderr=STDOUT))

    def kill_all(self, node):
        self.lab.run("sh", "-c", f"kill -9 $(ip netns pids node{node})")

    def kill_torchrun(self, node):
        self.lab.run("kill", "-9", (self.place / f"pid{node}").read_text().strip())

    @property
    def metrics(self):
        texts = [path.read_text() for path in self.place.glob("node2/*/metrics.jsonl")]
        return [json.loads(line) for line in "".join(texts).splitlines(True) if line.endswith("\n")]

    def find(self, pattern):
        """Return the numbers that a pattern finds in the log."""
        text = "".join(path.read_text() for path in self.place.glob("node2/*/train.log"))
        return [int(number) for number in re.findall(pattern, text)]

    def expect_training(self, event, n_nodes):
        """Wait until n_nodes nodes are training, and check that no step was lost or repeated."""
        n_workers = n_nodes * self.n_local
        before = self.metrics
        n_starts = len(self.find(WORKER_COUNT))
        start_s = time.monotonic()

        wait_until(lambda: self.find(WORKER_COUNT)[n_starts:][-1:] == [n_workers], 300)
        resumed = self.find(r"Resumed from .*: step (\d+)")

        # Shortly after a checkpoint, repeating the steps since then would be cheaper than using one worker's state.
        safe_step = max([0, *resumed[-1:]]) + GOSSIP_LAG_STEPS + 1
        wait_until(lambda: self.metrics[-1:] and self.metrics[-1]["step"] > safe_step, 100)

        seconds = time.monotonic() - start_s
        after = self.metrics
        steps = f"from step {resumed[-1]}, evaluated until {before[-1]['step']}" if before else "from the beginning"
        print(f"{event}: {seconds:.0f} s to the next evaluation, {n_workers} workers, {steps}", flush=True)

        expected_steps = list(range(EVAL_INTERVAL, EVAL_INTERVAL * len(after) + 1, EVAL_INTERVAL))
        assert [metrics["step"] for metrics in after] == expected_steps
        assert resumed == sorted(resumed)
        if before:
            assert before[-1]["step"] <= resumed[-1]
            assert after[: len(before)] == before
            assert after[len(before)]["val_loss"] < before[-1]["val_loss"] + 0.2


def add_a_node(nodes):
    nodes.start(0)
    nodes.expect_training("a node joins", 3)


def lose_rank_0(nodes):
    nodes.kill_all(0)
    nodes.expect_training("the node of rank 0 dies", 2)


def cut_a_link(nodes):
    nodes.lab.run("ip", "link", "set", "node1", "down")
    nodes.expect_training("a node loses its network", 2)


def restart_a_torchrun(nodes):
    nodes.kill_torchrun(0)
    step = nodes.metrics[-1]["step"]
    wait_until(lambda: nodes.metrics[-1]["step"] > step + 2 * EVAL_INTERVAL)  # Its worker keeps training.
    nodes.start(0)
    nodes.expect_training("a torchrun is killed, and started again", 2)


ALL_EVENTS = (add_a_node, lose_rank_0, add_a_node, cut_a_link, restart_a_torchrun)
ELASTIC_RUNS = {  # workers per node, override, events
    "gossip": (1, "train.backend=decentdp", ALL_EVENTS),
    "ddp": (1, "train.backend=pytorchddp", (add_a_node, lose_rank_0)),
    "islands": (2, "train.island_size=node", (add_a_node, cut_a_link)),
}


@pytest.mark.lab
@pytest.mark.fault
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ELASTIC_RUNS)
def test_training_continues_while_nodes_leave_and_join(launcher, name):
    n_local, override, events = ELASTIC_RUNS[name]
    with build_lab(["unlimited"] * 3) as lab:
        nodes = Nodes(lab, launcher, n_local, override)
        nodes.start(1, 2)
        nodes.expect_training("start", 2)
        for event in ALL_EVENTS if IS_LONG else events:
            event(nodes)
    for process in nodes.processes:  # They exit with the lab.
        process.wait()
