"""scripts/demo.py without a network: its plan, its report and its refusals."""

import os
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts import demo
from scripts.experiments import read_results
from scripts.lab.plan import read_plan
from scripts.lab.trials import Race, configure
from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

CONFIG = ROOT / "config/quickstart.toml"


class FakeCluster:
    """A step of DDP takes 4 s, and any other 0.25 s."""

    def __init__(self, overrun=0.0):
        self.overrun = overrun

    def train(self, trial):
        train = configure(CONFIG, trial).train
        is_ddp = train.backend == "pytorchddp"
        return {
            "val_loss": 10 - train.n_steps / 40,
            "n_steps": train.n_steps,
            "step_s": 4.0 if is_ddp else 0.25,
            "overrun": 0.0 if is_ddp else self.overrun,
        }


def report(cluster):
    race = demo._plan_race(40, has_latency=True)
    return demo._report(race, demo._run_race(race, cluster))


def test_each_method_gets_the_steps_that_fit_into_the_time():
    _, _, *rows = report(FakeCluster()).splitlines()
    assert [[cell.strip() for cell in row.strip("|").split("|")] for row in rows] == [
        ["DDP", "40", "10", "960", "9.75"],
        ["Gossip", "40", "160", "5,120", "6.00"],
        ["Streaming DiLoCo", "40", "160", "5,120", "6.00"],
    ]


def test_machine_that_cannot_keep_the_pace_is_reported():
    assert report(FakeCluster(overrun=0.2)).endswith("held back Gossip, Streaming DiLoCo.")


@pytest.mark.parametrize(
    ("name", "in_probe", "in_training"),
    [
        ("Gossip", {"step_s": 0.408}, {}),
        ("Gossip", {}, {"step_s": 0.347}),
        ("Streaming DiLoCo", {"step_s": 0.408}, {}),
        ("DDP", {"overrun": 0.2}, {}),
    ],
)
def test_method_that_falls_behind_at_any_stage_is_named(name, in_probe, in_training):
    race = demo._plan_race(60, has_latency=True)
    results = demo._run_race(race, FakeCluster())
    [method] = [method for method in race.arms if method.name == name]

    [probe] = race.probes(method)
    results[probe] |= in_probe
    [trial] = race.final_trials(method, results)
    results[trial] = FakeCluster().train(trial) | in_training

    assert demo._report(race, results).endswith(f"held back {name}.")


def test_machine_of_the_stored_race_is_not_slowed_down():
    stored = read_results(ROOT / "docs/results/race.jsonl")
    step_s = demo._measure_step_s(demo._plan_race(60, has_latency=True), SimpleNamespace(train=stored.get))
    assert demo._choose_slowdown(step_s) == 1


@given(st.floats(0.33, 2))
def test_slowdown_leaves_slow_cores_time_to_spare_unless_it_is_at_its_limit(step_s):
    slowdown = demo._choose_slowdown(step_s)
    assert 2 <= slowdown <= 4
    assert slowdown == 4 or step_s < 0.75 * (0.3 * slowdown)


def run_on_cores(monkeypatch, tmp_path, compute_s):
    """Run the demo on simulated cores that need compute_s per step. Return the plotted minutes of each method."""

    def start_cluster(links):
        def train(trial):
            assert Race.parse(trial.race) == links
            slowdown = float(trial.program.split()[1]) / 32
            assert (links.bandwidth, links.latency_ms) == (f"{5 / slowdown:g}mbit", 60 * slowdown)

            run = FakeCluster().train(trial)
            step_s = max(compute_s, slowdown * run["step_s"])
            return run | {"step_s": step_s, "curve": [(run["n_steps"] * step_s / 60, run["val_loss"])]}

        return nullcontext(SimpleNamespace(train=train))

    minutes = []

    def draw_race(race, results, **_):
        for [trial] in race.reported_trials(results).values():
            minutes.append(race.curve(results[trial])[-1][0])

    monkeypatch.setattr(demo, "_start_cluster", start_cluster)
    monkeypatch.setattr(demo, "_can_delay_packets", lambda: True)
    monkeypatch.setattr(demo, "make_corpus", lambda _: None)
    monkeypatch.setattr(demo, "draw_race", draw_race)
    monkeypatch.setattr(demo.signal, "signal", lambda *_: None)
    assert demo.main(["--seconds", "60", "--out", str(tmp_path / "demo.png")]) == 0
    return minutes


@pytest.mark.linux
@pytest.mark.parametrize(("compute_s", "slowdown"), [(0.347, 2), (0.408, 2), (0.6, 3)])
def test_slow_cores_take_longer_for_the_same_table_and_plot(monkeypatch, tmp_path, capsys, compute_s, slowdown):
    run_on_cores(monkeypatch, tmp_path, 0.1)
    fast_start, fast_rest = capsys.readouterr().out.split("about 4 minutes")
    assert "slowed down" not in fast_start

    assert run_on_cores(monkeypatch, tmp_path, compute_s) == pytest.approx([1, 1, 1])
    slow_start, slow_rest = capsys.readouterr().out.split(f"about {4 * slowdown} minutes")
    assert f"slowed down {slowdown} times" in slow_start
    assert slow_rest == fast_rest


@pytest.mark.linux
def test_cores_beyond_the_largest_slowdown_get_a_warning_and_no_more_time(monkeypatch, tmp_path, capsys):
    assert run_on_cores(monkeypatch, tmp_path, 3.0) == pytest.approx([1, 1, 1])
    output = capsys.readouterr().out
    assert "trains for 240 s" in output
    assert "held back Gossip, Streaming DiLoCo." in output


def test_demo_of_one_minute_repeats_the_runs_of_the_stored_race():
    """With the race's step times, the demo must ask for the very runs that tuning led to."""
    stored_race = read_plan(ROOT / "docs/results/race.toml")[0].paced_races["race"]
    stored = read_results(ROOT / "docs/results/race.jsonl")
    race = demo._plan_race(60, has_latency=True)

    for method in race.arms:
        expected = stored_race.reported_trials(stored)[method.name][0]
        [probe] = race.probes(method)
        assert race.final_trials(method, {probe: {"step_s": 60 / stored[expected]["n_steps"]}}) == [expected]


def test_missing_latency_is_announced():
    race = demo._plan_race(40, has_latency=False)
    assert "no latency" in demo._introduce(race, has_latency=False)
    assert "ms" not in race.race


def test_too_short_a_time_is_refused(refusal):
    assert "--seconds 5" in refusal(demo.main, "--seconds", 5)


def test_other_systems_are_told_what_it_needs(refusal, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    assert "needs Linux" in refusal(demo.main)


@pytest.mark.linux
def test_system_without_user_namespaces_is_told_what_it_needs(refusal, monkeypatch, tmp_path):
    unshare = tmp_path / "unshare"
    unshare.write_text("#!/bin/sh\necho 'unshare: unshare failed: Operation not permitted' >&2; exit 1\n")
    unshare.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)

    line = refusal(demo.main, "--out", tmp_path / "demo.png")
    assert "root or user namespaces" in line
    assert "Operation not permitted" in line
    assert list(tmp_path.iterdir()) == [unshare]
