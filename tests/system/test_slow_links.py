"""Losing a worker on a slow link, where a message is nearly always half sent. The nodes are network namespaces.

Set N_FAULTS to inject more random faults than one for each method.
"""

import ctypes
import os
import random
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from decent.ranks.detection.liveness import LINK_S
from scripts.lab.network import build_lab
from tests.support.checkpoints import steps_saved
from tests.support.faults.processes import host_own_store, record_pid, recorded_pids, set_variables
from tests.support.injection import current_rank, inject
from tests.support.launcher import ROOT, wait_until
from tests.support.long_form import IS_LONG

pytestmark = [pytest.mark.fault, pytest.mark.lab]

MODEL = "model.n_embd=32 model.vocab_size=8192 train.global_batch_size=12"  # 0.3M parameters
ENDLESS = "train.n_steps=100000 train.timeout_s=600 log.interval=1 log.run_name=run"
SHORT_LIMIT = f"train.silence_limit_s={LINK_S}"  # as in an elastic run


class Method(NamedTuple):
    overrides: str
    n_nodes: int = 3
    workers_per_node: int = 1


METHODS = {
    "gossip": Method("train.topology=exp"),
    "gossip-int8-muon": Method("train.comm_dtype=int8 train.optim.name=muon", n_nodes=4),
    "islands": Method("train.island_size=node", n_nodes=2, workers_per_node=2),
    "ddp": Method("train.backend=pytorchddp"),
    "ddp-16-bit": Method("train.backend=pytorchddp train.comm_dtype=bfloat16", n_nodes=2),
    "diloco": Method("train.backend=diloco train.outer_every=2"),
    "streaming": Method("train.backend=diloco train.streaming=true train.fragments=1"),
    "diloco-int8": Method("train.backend=diloco train.outer_every=2 train.comm_dtype=int8"),
}
N_FAULTS = int(os.environ.get("N_FAULTS", len(METHODS)))


def enter_node(lab_pid, workers_per_node):
    node = current_rank() // workers_per_node
    namespace = os.open(f"/proc/{lab_pid}/root/run/netns/node{node}", os.O_RDONLY)
    assert ctypes.CDLL(None).setns(namespace, 0) == 0
    set_variables(MASTER_ADDR="10.88.0.11")
    host_own_store(29500)


def enter_nodes(lab, place, workers_per_node):
    """Return an injection with which a worker of the launcher writes down its process id, and moves to its node."""
    [lab_pid] = re.findall(r"--target=(\d+)", " ".join(lab.command()))
    return inject(record_pid, place) + inject(enter_node, lab_pid, workers_per_node)


def steps_logged(log_dir):
    log = log_dir / "run/train.log"
    return [int(step) for step in re.findall(r"Trained to step (\d+)", log.read_text() if log.exists() else "")]


def ranks_named(stderr):
    """Return the ranks that a worker's last line blames."""
    last_line = stderr.strip().splitlines()[-1]
    cause = re.sub(r"^rank \d+: ", "", last_line)
    return {int(rank) for ranks in re.findall(r"ranks? ([\d, ]*\d)", cause) for rank in ranks.split(",")}


def check_fault(launcher, place, method, *, mbit, victim, is_silent, delay_s, overrides=""):
    """Kill a rank, or disconnect its node, and check every survivor. Return the seconds until all had saved."""
    n_workers = method.n_nodes * method.workers_per_node
    victim_node = victim // method.workers_per_node
    log_dirs = [place / f"node{node}" for node in range(method.n_nodes)]
    keys = f"{MODEL} {ENDLESS} {SHORT_LIMIT} {method.overrides} {overrides}".split()

    with build_lab([f"{mbit}mbit"] * method.n_nodes) as lab, ThreadPoolExecutor(1) as thread:
        first = enter_nodes(lab, place, method.workers_per_node)
        options = {"n": n_workers, "nodes": method.n_nodes, "log_dirs": log_dirs, "first": first, "timeout_s": 90}
        running = thread.submit(launcher.run, *keys, **options)

        wait_until(lambda: all(map(steps_logged, log_dirs)) or running.done())
        time.sleep(delay_s)
        assert not running.done(), running.result().stderr
        fault_s = time.time()
        if is_silent:
            lab.run("ip", "link", "set", f"node{victim_node}", "down")
            lost = {rank for rank in range(n_workers) if rank // method.workers_per_node == victim_node}
        else:
            os.kill(recorded_pids(place)[victim], signal.SIGKILL)
            lost = {victim}
        run = running.result()

    survivors = set(range(n_workers)) - lost
    for rank in survivors:
        assert run.codes[rank] == 1, run.stderr[rank]
        assert set() < ranks_named(run.stderr[rank]) <= lost, run.stderr[rank]

    delays_s = []
    for log_dir in {log_dirs[rank // method.workers_per_node] for rank in survivors}:
        last_step = steps_logged(log_dir)[-1]
        saved_s = [
            index.stat().st_mtime
            for index in log_dir.glob("run/checkpoint/step-*/index.json")
            if int(index.parent.name[5:14]) >= last_step
        ]
        assert saved_s, f"step {last_step} is not among {steps_saved(log_dir)} in {log_dir}: {run.stderr}"
        delays_s.append(min(saved_s) - fault_s)
    return max(delays_s)


@pytest.mark.parametrize("name", ["gossip", "ddp-16-bit"])
def test_survivor_saves_although_a_message_is_half_sent(launcher, tmp_path, name):
    method = METHODS[name]._replace(n_nodes=2)
    check_fault(launcher, tmp_path, method, mbit=4, victim=1, is_silent=False, delay_s=0.5)


@pytest.mark.slow
@pytest.mark.timeout(200)
@pytest.mark.parametrize("seed", range(N_FAULTS))
def test_random_fault_is_survived_in_time(launcher, tmp_path, seed):
    """Evaluations and checkpoints are frequent, so that faults hit those too."""
    rng = random.Random(seed)
    name = list(METHODS)[seed % len(METHODS)]
    method = METHODS[name]
    fault = {
        "mbit": rng.choice([4, 6, 10, 20, 40]),
        "victim": rng.randrange(method.n_nodes * method.workers_per_node),
        "is_silent": seed % 3 == 2,
        "delay_s": round(rng.uniform(0, 5), 2),
        "overrides": f"log.eval_interval={rng.choice([2, 3, 1000])} log.checkpoint_interval={rng.choice([2, 1000])}",
    }

    saved_after_s = check_fault(launcher, tmp_path, method, **fault)
    print(f"\n{name} {fault}: saved after {saved_after_s:.1f} s")
    assert saved_after_s < (LINK_S + 15 if fault["is_silent"] else 5)


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("overrides", "outage_s", "survives"),
    [
        ("", 60 if IS_LONG else LINK_S + 10, True),
        (SHORT_LIMIT, LINK_S, True),
        (SHORT_LIMIT, LINK_S + 4, False),
        ("train.silence_limit_s=3", 7, False),
    ],
)
def test_outage_is_survived_up_to_the_limit(launcher, tmp_path, overrides, outage_s, survives):
    log_dirs = [tmp_path / "node0", tmp_path / "node1"]
    keys = f"{MODEL} {ENDLESS} {overrides}".split()

    with build_lab(["10mbit"] * 2, latency_ms=60) as lab, ThreadPoolExecutor(1) as thread:
        options = {"n": 2, "nodes": 2, "log_dirs": log_dirs, "first": enter_nodes(lab, tmp_path, 1), "timeout_s": 300}
        running = thread.submit(launcher.run, *keys, **options)
        wait_until(lambda: steps_logged(log_dirs[0]) or running.done())

        with lab.outage("node1"):
            time.sleep(outage_s)
            last_step = steps_logged(log_dirs[0])[-1]
        wait_until(lambda: steps_logged(log_dirs[0])[-1] > last_step + 1 or running.done(), timeout_s=2 * outage_s + 30)

        if not running.done():
            os.kill(recorded_pids(tmp_path)[0], signal.SIGTERM)
        run = running.result()

    assert run.codes == [128 + signal.SIGTERM if survives else 1] * 2, run.stderr
    assert survives or "lost rank 1 (node silent for" in run.stderr[0]


OWN_LOOP = """
import os, signal, sys, threading, torch
from decent import AllReduceDP, DecentDP, DiLoCo, World

world = World.from_env()
with world.connected(timeout_s=600):
    torch.manual_seed(0)
    module = torch.nn.Linear(600, 600)
    model = {wrapper}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if world.rank == 1:
        threading.Timer(1, os.kill, (os.getpid(), signal.SIGKILL)).start()

    while True:
        model(torch.full((1, 600), float(world.rank))).sum().backward()
        model.mix()
        optimizer.step()
        model.exchange()
"""


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", ["DecentDP(module)", "AllReduceDP(module, world.device)", "DiLoCo(module, 1)"])
def test_own_loop_raises_and_its_process_exits(launcher, tmp_path, wrapper):
    """These are fresh interpreters, because Python's shutdown must not wait for a thread that is stuck in gloo."""
    (tmp_path / "own.py").write_text(OWN_LOOP.format(wrapper=wrapper))
    env = {"WORLD_SIZE": "2", "MASTER_ADDR": "10.88.0.11", "MASTER_PORT": "29500", "PYTHONPATH": str(ROOT)}

    with build_lab(["4mbit"] * 2) as lab:
        survivor, victim = (
            subprocess.Popen(
                lab.command(sys.executable, "own.py", node=f"node{rank}", cwd=tmp_path),
                env=launcher.environment(tmp_path, {**env, "RANK": str(rank)}),
                stderr=subprocess.PIPE,
                text=True,
            )
            for rank in range(2)
        )
        victim.communicate(timeout=60)
        _, stderr = survivor.communicate(timeout=20)

    assert survivor.returncode == 1, stderr
    assert re.search(r"PeerError: .*lost rank 1 \(process died\) on node1$", stderr), stderr


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_torchrun_resumes_from_what_the_survivor_has_saved(launcher, tmp_path):
    torchrun = "--nnodes=2 --nproc_per_node=1 --max-restarts=3 --rdzv-backend=c10d --rdzv-endpoint=node0:29400"
    keys = f"{MODEL} {ENDLESS} train.n_steps=12 log.eval_interval=1000".split()
    command = [sys.executable, "-m", "torch.distributed.run", *torchrun.split(), *launcher.arguments(None, keys)]
    env = launcher.environment(tmp_path, {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})

    with build_lab(["6mbit"] * 2) as lab:
        agents = [subprocess.Popen(lab.command(*command, node=node, cwd=tmp_path), env=env) for node in lab.nodes]
        wait_until(lambda: len(steps_logged(tmp_path / "log")) >= 3, timeout_s=200)
        time.sleep(0.7)

        worker_pid = lab.run("sh", "-c", "ip netns pids node1 | sort -n | tail -n 1").strip()
        lab.run("kill", "-KILL", worker_pid)
        assert [agent.wait(300) for agent in agents] == [0, 0]

    before, after = re.split(r"Resumed from \S+-left: ", (tmp_path / "log/run/train.log").read_text())
    last_step = int(re.findall(r"Trained to step (\d+)", before)[-1])
    assert after.startswith(f"step {last_step}\n")
    assert steps_saved(tmp_path / "log") == [12]
