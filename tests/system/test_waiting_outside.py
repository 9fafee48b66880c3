"""`decent join` with a member that is alive but unwell, as `decent status` shows it, on an emulated network."""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial

import pytest

from scripts.lab.network import build_lab
from tests.support.faults.startup import (
    break_imports_on_demand,
    fill_gpu_on_demand,
    retry_memory_sooner,
    vanish_in_the_rendezvous,
)
from tests.support.injection import inject
from tests.support.join_commands import ENDLESS, JOIN, Machine, stopping
from tests.support.keys import KEY
from tests.support.launcher import ROOT
from tests.support.long_form import IS_LONG

pytestmark = [pytest.mark.lab, pytest.mark.slow, pytest.mark.fault, pytest.mark.timeout(1200)]

FIRST_ADDRESS = "10.88.0.11"


@contextmanager
def training(launcher, tmp_path, n_machines, settings="", *, faults=None):
    """Yield a lab and its machines, once they all train. `faults` has an injection by the index of its machine."""
    with build_lab(["unlimited"] * n_machines) as lab:
        enter = {node: partial(lab.command, node=node, cwd=tmp_path / node) for node in lab.nodes}
        with stopping(*(Machine(launcher, tmp_path / node, enter[node]) for node in lab.nodes)) as machines:
            if not IS_LONG:
                for machine in machines:
                    machine.call_at_startup(inject(retry_memory_sooner))
            for index, fault in (faults or {}).items():
                machines[index].call_at_startup(fault)

            first, *others = machines
            for machine in others:
                machine.start(f"{JOIN} {FIRST_ADDRESS} data_dir={launcher.corpus}")
            for machine in others:
                machine.wait_for(lambda machine=machine: "no run listens" in machine.output)

            first.start(f"{JOIN} {FIRST_ADDRESS} {launcher.config} data_dir={launcher.corpus} {ENDLESS} {settings}")
            first.wait_for_training(n_machines, n_steps=5)
            yield lab, machines
        assert "Traceback" not in first.output


def status(machine, *options):
    command = machine.enter(sys.executable, str(ROOT / "scripts/status.py"), FIRST_ADDRESS, *options)
    return subprocess.run(command, env=os.environ | {"DECENT_KEY": KEY}, capture_output=True, text=True)


def states(machine):
    """Return the state and the reason of every machine, by its host name."""
    overview = json.loads(status(machine, "--json").stdout)
    return {row["host"]: (row["state"], row["reason"]) for row in overview["machines"]}


def restart_workers(machine):
    """Make all machines save and restart, as for a newcomer."""
    pid = (machine.directory / "pid").read_text().strip()
    subprocess.run(machine.enter("sh", "-c", f"kill -TERM $(ps -o pid= --ppid {pid})"), check=True)


def test_flapping_link_waits_outside_and_the_owner_can_overrule_that(launcher, tmp_path):
    with training(launcher, tmp_path, 2) as (lab, (first, friend)):
        with lab.outage("node1"):
            first.wait_for(lambda: states(first)["node1"][0] == "silent")
            first.wait_for_training(1)
        first.wait_for_training(2)
        with lab.outage("node1"):
            first.wait_for_training(1)

        friend.wait_for(lambda: "stay outside for" in friend.output)
        first.wait_for_training(1, n_steps=60)
        assert first.starts == [2, 1, 2, 1]
        cause = "the link between node0 and node1 was lost"
        assert states(friend)["node1"] == ("outside", cause)
        assert re.search(rf"waits outside for \d+ min: {cause}", (first.directory / "log/ours/train.log").read_text())
        for machine in (first, friend):
            assert f"decent status {FIRST_ADDRESS} --let-in node1` on node0" in machine.output
            assert "has interrupted" not in machine.output

        assert status(friend, "--let-in", "node1").returncode == 2
        assert status(first, "--let-in", "node1").returncode == 0
        first.wait_for_training(2)
        assert friend.output.count("Checking whether this machine can join") == 2

        assert status(first, "--put-out", "node1").returncode == 0
        first.wait_for_training(1)
        friend.wait_for(lambda: "stay outside until it is let in again" in friend.output)
        assert first.starts == [2, 1, 2, 1, 2, 1]


def test_one_of_two_friends_who_lose_each_other_waits_outside(launcher, tmp_path):
    with training(launcher, tmp_path, 3) as (lab, machines):
        first = machines[0]
        for node in ("node1", "node2"):
            lab.run("bridge", "link", "set", "dev", node, "isolated", "on")
        first.wait_for_training(2, n_steps=10)

        [(outside, reason)] = [(host, why) for host, (state, why) in states(first).items() if state == "outside"]
        [other] = {"node1", "node2"} - {outside}
        assert f"lost contact with {other}" in reason
        assert all(re.search(rf"waits outside for \d+ min: {reason}", machine.output) for machine in machines)

        # Without the route, it stays in the lobby.
        status(first, "--let-in", outside)
        first.wait_for(lambda: "cannot enter yet" in first.output)
        state, reason = states(first)[outside]
        assert state == "blocked"
        assert "cannot reach" in reason
        assert first.starts == [3, 2]


def test_machine_whose_workers_can_no_longer_start_waits_outside_and_gives_up(launcher, tmp_path):
    with training(launcher, tmp_path, 3, faults={2: inject(break_imports_on_demand)}) as (_, (first, sound, broken)):
        (broken.directory / "broken").touch()
        restart_workers(sound)
        sound.wait_for_training(2)
        state, reason = states(sound)["node2"]
        assert state == "outside"
        assert reason.startswith("its workers cannot start (train.py raised ModuleNotFoundError: ")
        assert re.search(r"node2 waits outside for \d+ min: its workers cannot start", sound.output)
        assert "node1 has interrupted" not in first.output

        status(first, "--let-in", "node2")
        assert broken.exit_code() == 1
        state, reason = states(first)["node2"]
        assert state == "refused"
        assert "ModuleNotFoundError" in reason
        assert first.starts == [3, 2]


def test_machines_sit_out_a_lack_of_gpu_memory_and_restart_nobody_meanwhile(launcher, tmp_path):
    faults = dict.fromkeys([0, 1], inject(fill_gpu_on_demand))
    with training(launcher, tmp_path, 2, faults=faults) as (_, (first, friend)):
        for gamer, state in [(friend, "blocked"), (first, "starting")]:
            n_starts = len(first.starts)
            (gamer.directory / "full_gpu").touch()
            gamer.wait_for(lambda gamer=gamer: "tries again every" in gamer.output)
            row = (state, "its GPU is out of memory, which another program may hold")
            gamer.wait_for(lambda row=row: row in states(first).values())

            (gamer.directory / "full_gpu").unlink()
            first.wait_for_training(2, after_start=n_starts)

        assert first.starts == [2, 1, 2, 2]
        assert "The run waits for node0: its GPU" in friend.output


def test_loss_inside_the_rendezvous_costs_the_others_no_state(launcher, tmp_path):
    streaming = "train.backend=diloco train.streaming=true"
    faults = {2: inject(vanish_in_the_rendezvous)}
    with training(launcher, tmp_path, 3, streaming, faults=faults) as (_, (first, sound, vanishing)):
        (vanishing.directory / "power_failure").touch()
        restart_workers(vanishing)
        sound.wait_for_training(2, n_steps=3)

        assert first.starts == sound.starts == [3, 2]
        assert sound.steps == list(range(1, len(sound.steps) + 1))
        assert "receives the model" not in sound.output


def test_outage_within_the_silence_limit_restarts_nobody(launcher, tmp_path):
    with training(launcher, tmp_path, 2, "train.silence_limit_s=180 train.timeout_s=600") as (lab, (first, friend)):
        with lab.outage("node1"):
            time.sleep(40)
        friend.wait_for_training(2, n_steps=len(friend.steps) + 40)

        assert first.starts == friend.starts == [2]
        assert states(friend)["node1"] == ("training", "")


def test_five_sound_machines_on_one_computer_blame_nobody(launcher, tmp_path):
    with training(launcher, tmp_path, 5, "train.backend=diloco train.streaming=true") as (_, machines):
        first = machines[0]
        for machine in machines:
            (machine.directory / "hurry").touch()
        first.wait_for_training(5, n_steps=100)

        restart_workers(machines[2])
        first.wait_for_training(5, n_steps=30, after_start=len(first.starts))
        assert states(first) == {machine.directory.name: ("training", "") for machine in machines}

        machines[4].send("INT")
        first.wait_for_training(4, n_steps=30)
        assert states(first) == {machine.directory.name: ("training", "") for machine in machines[:4]}
