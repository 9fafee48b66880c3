"""Paced races: the stages of their plan, the pace of their workers, and their plot."""

import math
from types import SimpleNamespace

import pytest
import torch

from config import ModelConfig
from model import GPT
from scripts import experiments
from scripts.common import figures
from scripts.lab import paced, race, race_plot
from scripts.lab.plan import read_plan
from scripts.lab.trials import configure
from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

PLAN = f"""
config = "{ROOT}/config/quickstart.toml"

[paced_races.race]
title = "Race"
workers = 4
race = "5mbit 1 60ms"
sequence_ms = 20
update_ms = 40
picture = "race.png"
lr = [0.001, 0.002, 0.004, 0.008, 0.016]
warmup = [0.1, 0.3, 0.6]
tuning_seed = 1
seeds = [21, 22]

[[paced_races.race.arms]]
name = "DDP"
set = "train.backend=pytorchddp"
choices = ["train.global_batch_size=32", "train.global_batch_size=64"]

[[paced_races.race.arms]]
name = "Gossip"
set = "train.fragments=auto"

[[paced_races.race.arms]]
name = "Alone"
workers = 1
unlimited = true
"""


@pytest.fixture
def plan(tmp_path):
    (tmp_path / "race.toml").write_text(PLAN)
    return tmp_path / "race.toml"


@pytest.fixture
def runs(monkeypatch):
    """Replace training by a formula whose best point is a batch of 64, a rate of 0.008 and a warmup of 30%."""
    runs = []

    def run(config, trial):
        train = configure(config, trial).train
        runs.append((trial, train))

        warmup = train.lr_schedule.warmup_steps / train.n_steps
        loss = 3 + abs(math.log(train.lr_schedule.lr / 0.008)) + abs(warmup - 0.3) + 32 / train.global_batch_size
        result = {"val_loss": loss, "n_steps": train.n_steps}
        if not trial.race:
            return result

        step_s = train.global_batch_size / 32 if train.backend == "pytorchddp" else 0.2
        chosen = "train.fragments=3" if train.fragments == "auto" else ""
        return result | {"step_s": step_s, "missed": 0, "chosen": chosen, "curve": [(0.5, loss + 1), (1, loss)]}

    monkeypatch.setattr(experiments, "run", run)
    monkeypatch.setattr(experiments, "make_corpus", lambda _: None)
    return runs


def test_every_variant_is_timed_at_its_best_point_for_the_same_time(plan, runs):
    experiments.run_plan(plan)

    reported = [(trial, train) for trial, train in runs if train.seed != 1]
    assert [(trial.race, train.global_batch_size, train.n_steps) for trial, train in reported].count(
        ("5mbit 1 60ms", 64, 30)
    ) == 2
    assert {(trial.race, trial.workers, train.n_steps) for trial, train in reported} == {
        ("5mbit 1 60ms", 4, 30),
        ("5mbit 1 60ms", 4, 300),
        ("unlimited 1", 1, 300),
    }
    assert {trial.program for trial, _ in reported} == {"scripts.lab.paced 20 40"}
    assert {(train.lr_schedule.lr, train.lr_schedule.warmup_steps / train.n_steps) for _, train in reported} == {
        (0.008, 0.3)
    }

    runs.clear()
    experiments.run_plan(plan)
    assert runs == []


@pytest.mark.parametrize(("tune_each_choice", "winner"), [("false", ("muon", 0.016)), ("true", ("adamw", 0.0005))])
def test_choices_can_be_compared_at_their_own_best_rates(plan, runs, monkeypatch, tune_each_choice, winner):
    """AdamW is the better optimizer here, but not at the rate where the search starts."""
    run = experiments.run

    def run_with_two_optima(config, trial):
        train = configure(config, trial).train
        best_loss, best_lr = {"muon": (4, 0.016), "adamw": (3.5, 0.0005)}[train.optim.name]
        return run(config, trial) | {"val_loss": best_loss + abs(math.log(train.lr_schedule.lr / best_lr))}

    monkeypatch.setattr(experiments, "run", run_with_two_optima)
    keys = [
        'choices = ["train.optim.name=muon", "train.optim.name=adamw"]',
        "lr = [0.0005, 0.002, 0.008, 0.016]",
        f"tune_each_choice = {tune_each_choice}",
    ]
    plan.write_text(PLAN + "\n".join(keys))
    experiments.run_plan(plan)

    reported = [train for trial, train in runs if trial.workers == 1 and train.seed != 1]
    assert {(train.optim.name, train.lr_schedule.lr) for train in reported} == {winner}


def test_tuning_uses_what_auto_chose_on_the_link(plan, runs):
    experiments.run_plan(plan)

    gossip = [(trial, train) for trial, train in runs if trial.workers == 4 and train.backend == "decentdp"]
    assert {(bool(trial.race), train.fragments) for trial, train in gossip} == {(True, "auto"), (False, 3)}


def test_untimed_race_takes_its_times_from_the_probes(plan, runs):
    plan.write_text(PLAN.replace("update_ms = 40", "update_ms = 40\ntimed = false"))
    experiments.run_plan(plan)
    assert {trial.race for trial, train in runs if train.seed != 1} == {""}

    study = read_plan(plan)[0].paced_races["race"]
    rows = study.table(experiments.read_results(plan.with_suffix(".jsonl")))
    assert [(row["steps"], row["seconds"]) for row in rows] == [("30", "60.0"), ("300", "60.0"), ("300", "60.0")]

    delayed_run = {"val_loss": 3, "n_steps": 4, "curve": [(1, 6), (2, 5), (7, 4), (9, 3)]}
    assert study.curve(delayed_run) == [(0.25, 6), (0.5, 5), (0.75, 4), (1, 3)]


def test_slowed_variant_has_slower_nodes_and_links_for_longer(plan, runs):
    plan.write_text(PLAN.replace('name = "Gossip"', 'name = "Gossip"\nslowdown = 2\ntuned_on = "links"'))
    experiments.run_plan(plan)
    conditions = {(trial.race, trial.program) for trial, train in runs if train.fragments != 1}
    assert conditions == {("2.5mbit 2 120ms", "scripts.lab.paced 40 80")}

    study = read_plan(plan)[0].paced_races["race"]
    _, row, _ = study.table(experiments.read_results(plan.with_suffix(".jsonl")))
    assert (row["steps"], row["ms/step"], row["seconds"]) == ("600", "100", "60.0")


def test_variant_that_is_tuned_on_nodes_never_runs_outside_the_lab(plan, runs):
    plan.write_text(PLAN.replace('name = "Gossip"', 'name = "Gossip"\ntuned_on = "nodes"'))
    experiments.run_plan(plan)
    assert {trial.race for trial, train in runs if train.fragments != 1} == {"5mbit 1 60ms", "unlimited 1"}


def test_race_can_be_run_on_other_links(plan, runs, monkeypatch):
    monkeypatch.setattr(race, "PLANS", {"quickstart": plan})
    assert race.main(["1mbit,2mbit", "4"]) == 0
    assert {trial.race for trial, _ in runs} == {"1mbit 4", "2mbit 4", "unlimited 4", ""}


def test_invalid_variant_is_named(plan, refusal):
    plan.write_text(PLAN.replace("size=64", "size=66"))
    assert 'paced_races.race, variant "DDP"' in refusal(experiments.main, plan)


def draw(study, results, plan):
    race_plot.draw_race(study, results, path=plan.with_suffix(".png"), config=read_plan(plan)[1], rivals=())


def test_plot_has_the_mean_curve_of_each_plotted_variant(plan, runs, monkeypatch):
    plan.write_text(PLAN + "plotted = false")
    experiments.run_plan(plan)
    drawn = []
    monkeypatch.setattr(race_plot, "save_picture", lambda figure, _: drawn.append(figure))
    study = read_plan(plan)[0].paced_races["race"]
    results = experiments.read_results(plan.with_suffix(".jsonl"))
    first_seed, second_seed = study.reported_trials(results)["Gossip"]
    results[first_seed]["curve"] = [(0.25, 6), (1, 4)]
    results[second_seed]["curve"] = [(0.75, 5), (1, 3)]

    draw(study, results, plan)

    _ddp, gossip = drawn[0].axes[0].get_lines()
    assert gossip.get_xydata().tolist() == [[30, 5.5], [60, 3.5]]


def test_color_of_a_method_does_not_depend_on_its_place_in_the_plan(plan, runs, monkeypatch):
    experiments.run_plan(plan)
    drawn = []
    monkeypatch.setattr(race_plot, "save_picture", lambda figure, _: drawn.append(figure))
    study = read_plan(plan)[0].paced_races["race"]

    for arms in (study.arms, study.arms[::-1]):
        results = experiments.read_results(plan.with_suffix(".jsonl"))
        draw(study.model_copy(update={"arms": arms}), results, plan)

    for figure in drawn:
        [legend] = figure.legends
        names = [text.get_text().partition(":")[0] for text in legend.get_texts()]
        colors = dict(zip(names, (line.get_color() for line in legend.get_lines()), strict=True))
        assert colors == {
            "DDP": figures.method_color("pytorchddp"),
            "Gossip": figures.method_color("decentdp"),
            "Alone": figures.method_color(None),
        }


@pytest.mark.parametrize(
    ("compute_s", "elapsed_s", "n_late_steps"),
    [
        ([0.0] * 5, 5.0, 0),
        ([9.0, 9.0, 0.5, 0.5, 0.5], 5.0, 0),  # The first two steps count like the others.
        ([0.5, 0.5, 1.5, 0.5, 0.1], 5.0, 1),  # Later steps make up for a slow one.
        ([1.6] * 5, 8.0, 3),
    ],
)
def test_worker_keeps_its_pace_however_fast_it_computes(monkeypatch, compute_s, elapsed_s, n_late_steps):
    clock = SimpleNamespace(now_s=0.0)
    clock.perf_counter = lambda: clock.now_s
    clock.sleep = lambda duration_s: setattr(clock, "now_s", clock.now_s + duration_s)
    monkeypatch.setattr(paced, "time", clock)

    gpt = GPT(ModelConfig(n_layers=1, n_heads=1, n_embd=8, vocab_size=16), 4)
    optimizer = torch.optim.SGD(gpt.parameters())
    pacer = paced._Pacer(sequence_ms=400, update_ms=200)
    pacer.attach(gpt, optimizer)

    tokens = torch.zeros(2, 4, dtype=torch.long)
    for duration_s in compute_s:
        _, loss = gpt(tokens, tokens)
        clock.sleep(duration_s)
        loss.backward()
        optimizer.step()

    assert pacer.elapsed_s(5) == pytest.approx(elapsed_s)
    assert pacer.n_late_steps == n_late_steps
