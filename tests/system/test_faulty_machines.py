"""Five machines with streaming DiLoCo, of which four are faulty in turn. Nobody helps the run.

The compute is sleeps, and everything else is real. The test sees the run as its owner does, through `decent status`
and the first machine's screen. With -s, it prints what each fault has cost, and what the status showed. Only
with LONG_TESTS=1 does a machine wait outside for its whole time.
"""

import json
import re
import shlex
import sys
import time
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import pytest

from scripts.lab.network import build_lab
from tests.support.faults.startup import (
    act_as_desktop,
    break_imports_on_demand,
    fail_steps_on_demand,
    skip_hours_on_demand,
)
from tests.support.injection import inject
from tests.support.join_commands import JOIN, Machine, stopping
from tests.support.launcher import ROOT
from tests.support.long_form import IS_LONG

pytestmark = [pytest.mark.lab, pytest.mark.slow, pytest.mark.fault]

FIRST_ADDRESS = "10.88.0.11"
STATUS = shlex.join([sys.executable, str(ROOT / "scripts/status.py"), FIRST_ADDRESS, "--watch", "--json"])
N_STEPS = 3000 if IS_LONG else 1250  # The run must outlast all faults.
SETTINGS = (
    f"log.run_name=ours train.n_steps={N_STEPS} train.backend=diloco train.streaming=true train.optim.name=muon "
    "train.optim.accum_steps=1 train.global_batch_size=200 train.context_length=4 log.interval=1 "
    "log.eval_interval=250 log.eval_steps=1 log.checkpoint_interval=500"
)
CALM_STEPS = 60


class Stretch(NamedTuple):
    """A part of the evening."""

    name: str
    elapsed_s: float
    steps_s: list[float]
    n_restarts: int


class Owner:
    """Watches the first machine's screen, and the output of `decent status --watch`."""

    def __init__(self, first, watcher):
        self.first = first
        self.watcher = watcher
        self.stretches = []

    @property
    def steps_s(self):
        return [int(ms.replace(",", "")) / 1e3 for ms in re.findall(r"tokens/s, ([\d,]+) ms/step", self.first.output)]

    def look_up(self, host):
        """Return a machine's row of the latest status."""
        lines = [line for line in self.watcher.output.splitlines() if line.endswith("}")]
        machines = json.loads(lines[-1])["machines"] if lines else []
        return next((machine for machine in machines if machine["host"] == host), {"state": None, "share": None})

    def wait_for_status(self, host, condition):
        rows = [None]

        def is_shown():
            if rows[0] is None or not condition(rows[0]):
                rows[0] = self.look_up(host)
            return condition(rows[0])

        self.first.wait_for(is_shown, timeout_s=600)
        print({key: value for key, value in rows[0].items() if value and key not in ("id", "address")}, flush=True)
        return rows[0]

    def skip_wait_of(self, host):
        if not IS_LONG:
            (self.first.directory / f"hour-{host}").touch()

    def wait_for_return(self, host):
        self.skip_wait_of(host)
        self.wait_for_status(host, lambda row: not is_outside(row))
        self.wait_for_members(5)

    def wait_for_members(self, n_members):
        self.first.wait_for_training(n_members, n_steps=3)

    def wait_for_steps(self, n_steps):
        goal = len(self.first.steps) + n_steps
        self.first.wait_for(lambda: len(self.first.steps) >= goal)

    @contextmanager
    def stretch(self, name):
        print(f"\n{name}", flush=True)
        start_s = time.monotonic()
        n_steps = len(self.steps_s)
        n_starts = len(self.first.starts)
        yield
        n_restarts = len(self.first.starts) - n_starts
        self.stretches.append(Stretch(name, time.monotonic() - start_s, self.steps_s[n_steps:], n_restarts))

    def train_undisturbed(self, name, n_steps):
        with self.stretch(name):
            self.wait_for_steps(n_steps)
        assert self.stretches[-1].n_restarts == 0

    def print_costs(self):
        """Compare every stretch with the first, which is undisturbed."""
        calm = self.stretches[0]
        calm_step_s = calm.elapsed_s / len(calm.steps_s)

        print("\n| Stretch | Seconds | Steps | Undisturbed | Seconds lost | Standstill | Restarts | Median ms/step |")
        for name, elapsed_s, steps_s, n_restarts in self.stretches:
            lost_s = elapsed_s - len(steps_s) * calm_step_s
            standstill_s = max(0, elapsed_s - sum(steps_s))
            numbers = [elapsed_s, len(steps_s), elapsed_s / calm_step_s, lost_s, standstill_s, n_restarts]
            print("|", name, *(f"| {number:.0f}" for number in [*numbers, 1e3 * median(steps_s)]), "|")


def is_outside(row):
    return row["state"] == "outside"


def play_a_game(owner, machine):
    with owner.stretch("A game starts, until the batch is split anew"):
        (machine.directory / "game").touch()
        owner.first.wait_for(lambda: "node1 computes for" in owner.first.output)

    with owner.stretch("The game goes on, and ends"):
        slow = owner.wait_for_status("node1", lambda row: (row["share"] or 1) < 0.05)
        assert slow["tokens_per_s"] < owner.look_up("node0")["tokens_per_s"] / 3
        (machine.directory / "game").unlink()
        owner.wait_for_status("node1", lambda row: (row["share"] or 0) > 0.15)
    assert [stretch.n_restarts for stretch in owner.stretches] == [0, 0, 0]


def drop_the_link_twice(owner, lab):
    with owner.stretch("A link drops twice, until its machine is outside"):
        with lab.outage("node2"):
            owner.wait_for_status("node2", lambda row: row["state"] in ("silent", "absent"))
            owner.wait_for_members(4)
        owner.wait_for_members(5)

        with lab.outage("node2"):
            owner.wait_for_members(4)
        assert "stopped responding" in owner.wait_for_status("node2", is_outside)["reason"]

    owner.train_undisturbed("It waits outside", 20)
    with owner.stretch("It is checked, and returns"):
        owner.wait_for_return("node2")


def produce_nans(owner, machine):
    with owner.stretch("A GPU produces NaN, until its machine is outside"):
        (machine.directory / "glitch").touch()
        assert "not finite" in owner.wait_for_status("node3", is_outside)["reason"]
        owner.wait_for_members(4)

    (machine.directory / "glitch").unlink()
    owner.train_undisturbed("It waits outside", 20)
    with owner.stretch("It is checked, and returns"):
        owner.wait_for_return("node3")


def break_the_workers(owner, machine):
    with owner.stretch("A worker dies and cannot start again, until its machine is outside"):
        (machine.directory / "broken").touch()
        (machine.directory / "crash").touch()
        assert "model" in owner.wait_for_status("node4", is_outside)["reason"]
        owner.wait_for_members(4)

    with owner.stretch("It waits outside, and fails its check"):
        owner.skip_wait_of("node4")
        owner.wait_for_status("node4", lambda row: row["state"] == "refused")
    assert owner.stretches[-1].n_restarts == 0


@pytest.mark.timeout(3600)
def test_run_finishes_although_four_machines_are_unwell_in_turn(launcher, tmp_path):
    follow = f"{JOIN} {FIRST_ADDRESS} data_dir={launcher.corpus}"
    lead = f"{JOIN} {FIRST_ADDRESS} {launcher.config} data_dir={launcher.corpus} {SETTINGS}"

    def machine_on(lab, node, name):
        return Machine(launcher, tmp_path / name, partial(lab.command, node=node, cwd=tmp_path / name), step_s=0)

    with build_lab(["20mbit"] * 5) as lab:
        machines = [machine_on(lab, node, node) for node in lab.nodes]
        first, gamer, _, overclocked, half_edited = machines
        first.call_at_startup(inject(skip_hours_on_demand))
        half_edited.call_at_startup(inject(break_imports_on_demand) + inject(fail_steps_on_demand))
        watcher = machine_on(lab, "node0", "status")

        with stopping(*machines, watcher):
            for machine in machines:
                machine.call_at_startup(inject(act_as_desktop))
                machine.start(lead if machine is first else follow)
            watcher.start(STATUS)

            owner = Owner(first, watcher)
            owner.wait_for_members(5)
            owner.train_undisturbed("All five are sound", CALM_STEPS)
            assert '"outside"' not in watcher.output

            play_a_game(owner, gamer)
            drop_the_link_twice(owner, lab)
            produce_nans(owner, overclocked)
            break_the_workers(owner, half_edited)
            owner.print_costs()

            for machine in machines:
                (machine.directory / "hurry").touch()
            assert [machine.exit_code(1200) for machine in machines[:4]] == [0] * 4

    assert first.steps[-1] == N_STEPS
    assert all(later > earlier for earlier, later in pairwise(first.steps)), "the run has gone back"
    for machine in machines[:3]:
        assert "node3 skipped" in machine.output
        assert "Traceback" not in machine.output
