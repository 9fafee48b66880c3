"""scripts/plotting/run_seeds.py and run_starts.py: which runs `plot` averages, as its table shows."""

import re
import shutil
from itertools import permutations
from math import nan
from pathlib import Path

import pytest

from scripts import plot
from scripts.common.run_files import read_run
from scripts.plotting.run_table import make_table
from tests.support.checkpoints import rewind, run_in
from tests.support.run_dirs import write_run

pytestmark = pytest.mark.extended


@pytest.fixture
def make_run(tmp_path):
    def make(name, seed, *overrides, code="a", new_key=None, log=None, **options):
        """Return a run without checkpoints. With new_key, its checkout had model.qk_norm."""
        directory = tmp_path / "log" / name
        directory.parent.mkdir(parents=True, exist_ok=True)
        write_run(directory, f"train.seed={seed}", *overrides, **options)
        (directory / "train.log").write_text(f"{log or start()}[00:00:00  INFO] Code: version 1, source hash {code}\n")
        if new_key:
            config = directory / "config.toml"
            config.write_text(config.read_text().replace("[model]\n", f"[model]\nqk_norm = {new_key}\n"))
        return read_run(directory)

    return make


def start(step=0, *changes, workers=1, remark=""):
    """Return the log of one start."""
    lines = [
        "; ".join(["Run directory: log/any (2026-01-01)", *changes]),
        f"Backend: any (a, b); {workers} workers on 1 node, CPU, torch 2.16.0",
        f"Resumed from log/any/checkpoint/step-{step:09}: step {step}" if step else "",
        remark,
    ]
    return "".join(f"[00:00:00  INFO] {line}\n" for line in lines if line)


def means(runs):
    return make_table(runs)[len(runs) :]


def bands(runs):
    """Return the names of the runs in each mean."""
    return sorted(sorted(row["run"].removeprefix("mean (sd) of ").split(", ")) for row in means(runs))


# --- Names ---


@pytest.mark.parametrize(
    ("first", "second", "are_joined"),
    [
        ("base-1", "base-2", True),
        ("1", "2", True),
        ("s01_base", "s02_base", True),
        ("relu2-1", "relu2-2", True),
        ("s1-relu2-seed1", "s2-relu2-seed2", True),
        ("lr0.1-1", "lr0.1-2", True),
        ("laptop/base-1", "cluster/base-2", True),
        ("seed-1/base", "seed-2/base", True),
        ("base-1", "relu-2", False),
        ("base-2", "base-1", False),
        ("base-11", "base-12", False),
        ("lr0.1", "lr0.2", False),
        ("lr1e-3", "lr2e-3", False),
        ("48151", "48152", False),
        ("48151-1", "48152-2", False),
        ("20260101-000001", "20260101-000002", False),
        ("job-48151/run", "job-48152/run", False),
    ],
)
def test_names_join_runs_with_other_code_only_if_they_differ_in_their_seeds_alone(make_run, first, second, are_joined):
    assert len(means([make_run(first, 1, code="a"), make_run(second, 2, code="b")])) == are_joined


def test_mean_names_mixed_code_and_a_key_that_only_some_runs_have(make_run):
    runs = [make_run("base-1", 1), *(make_run(f"base-{seed}", seed, code="b", new_key="false") for seed in (2, 3))]
    runs += [make_run(f"qk-{seed}", seed, code="b", new_key="true") for seed in (1, 2)]
    assert [row["settings"] for row in means(runs)] == ["qk_norm=False in 2 of 3, mixed code", "qk_norm=True, code=b"]


@pytest.mark.parametrize("setting", ["train.lr_schedule.lr=0.5", "train.patience=3", "init_from=gpt2", "data_dir=b"])
def test_value_that_differs_splits_runs_whatever_their_names(make_run, setting):
    assert bands([make_run("base-1", 1), make_run("base-2", 2, setting, code="b")]) == []


def test_run_without_a_key_does_not_join_two_values_of_it(make_run):
    runs = [make_run(f"base-{seed}", seed, new_key=value) for seed, value in enumerate([None, "false", "true"])]
    assert bands(runs) == [["base-0", "base-1"]]


def test_run_with_any_name_joins_the_variant_whose_code_it_has(make_run):
    runs = [make_run("base-1", 1), make_run("base-2", 2, code="b"), make_run("48151", 3, code="b")]
    for order in permutations(runs):
        assert bands(list(order)) == [["48151", "base-1", "base-2"]]


def test_number_of_a_variant_is_not_taken_for_a_seed(make_run):
    runs = [make_run("v1-1", 1), make_run("v2-2", 2, code="b"), make_run("v2-3", 3, code="c")]
    for order in permutations(runs):
        assert bands(list(order)) == [["v2-2", "v2-3"]]


def test_equal_names_in_two_directories_are_two_variants(make_run):
    runs = [make_run(f"old/base-{seed}", seed) for seed in (2, 3)]
    runs += [make_run(f"new/base-{seed}", seed, code="b") for seed in (1, 2, 3)]
    assert [row["settings"] for row in means(runs)] == ["code=a", "code=b"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (["checkpoint=log/relu2-1", "checkpoint=log/relu2-2"], [["c-1", "c-2"]]),
        (["init_from=log/a-1", "init_from=log/a-2", "init_from=log/b-3"], [["c-1", "c-2"]]),
        (["init_from=log/a-1", "init_from=log/a-1", "init_from=log/a-3"], [["c-1", "c-2"]]),
        (["init_from=log/a-2", "init_from=log/a-1"], []),
        (["init_from=log/a-1", "checkpoint=log/a-2"], []),
        (["checkpoint=log/a-1/checkpoint/step-000000001", "checkpoint=log/a-2/checkpoint/step-000000002"], []),
    ],
)
def test_each_seed_may_start_from_the_run_with_its_own_seed(make_run, settings, expected):
    assert bands([make_run(f"c-{seed}", seed, setting) for seed, setting in enumerate(settings, 1)]) == expected


# --- Runs that are no seeds ---


def test_repetition_of_a_seed_stays_out_of_the_mean(make_run):
    runs = [make_run("check", 1), make_run("base-1", 1), make_run("base-2", 2)]
    for order in permutations(runs):
        assert bands(list(order)) == [["base-1", "base-2"]]


def test_log_alone_tells_numbers_of_workers_apart(make_run):
    runs = [make_run(f"base-{seed}", seed, log=start(workers=n)) for seed, n in enumerate((1, 4, 1, 4))]
    assert bands(runs) == [["base-0", "base-2"], ["base-1", "base-3"]]


LR = "train.lr_schedule.lr = 0.001, was 0.03"
SAVED = "Saved checkpoint step-000000020"
OTHER_DATA = "Earlier losses are not comparable with those from step 10 on: the dataset has changed"


@pytest.mark.parametrize(
    ("first_log", "second_log", "are_joined"),
    [
        pytest.param(start(), start() + start(10), True, id="plain resume"),
        pytest.param(start(), start() + start(10, LR), False, id="other rate"),
        pytest.param(start() + start(10, LR), start() + start(10, LR), True, id="same change"),
        pytest.param(start() + start(10, LR), start() + start(20, LR), False, id="change at another step"),
        pytest.param(start() + start(10, LR), start() + 2 * start(10, LR), True, id="second attempt"),
        pytest.param(start(), start() + start(10, LR) + start(10), True, id="attempt without a result"),
        pytest.param(start(), start() + start(30, LR), True, id="nothing left to train"),
        pytest.param(start(), start() + start(10, LR, remark=SAVED) + start(10), False, id="checkpoint removed"),
        pytest.param(start(), start(remark=SAVED) + start(10, LR, remark=SAVED) + start(), True, id="begun anew"),
        pytest.param(start(), start(workers=4) + start(10), False, id="other workers"),
        pytest.param(start(), start() + start(30, workers=4), True, id="other workers after the end"),
        pytest.param(start(), start() + start(10, "data_dir = b, was a"), True, id="moved dataset"),
        pytest.param(start(), start() + start(10, remark=OTHER_DATA), False, id="other dataset"),
        pytest.param(start(), start() + start(10, "log.interval = 1, was 2"), True, id="logging"),
        pytest.param(start(), start() + start(10, "train.micro_batch_size = 1, was 2"), True, id="micro-batch"),
    ],
)
def test_seeds_must_have_had_the_same_changes_at_resumes(make_run, first_log, second_log, are_joined):
    assert len(means([make_run("base-1", 1, log=first_log), make_run("base-2", 2, log=second_log)])) == are_joined


def test_real_log_tells_the_workers_and_a_change_at_a_resume(launcher, tmp_path):
    def train(name, seed, *keys, **options):
        return run_in(
            tmp_path / name, launcher, f"train.seed={seed}", "log.keep_checkpoints=9", *keys, code=0, **options
        )

    plain = train("plain", 1)
    rewind(train("whole", 2), tmp_path / "resumed", to_step=5)
    resumed = train("resumed", 2)
    rewind(train("clipped", 3, "train.grad_norm_clip=0.5"), tmp_path / "changed", to_step=5)
    changed = train("changed", 3)
    wider = train("wider", 4, n=2)

    directories = [run.dir for run in (plain, resumed, changed, wider)]
    for directory in directories:
        shutil.rmtree(directory / "checkpoint")

    *cells, mean = (row["settings"] for row in make_table([read_run(directory) for directory in directories]))
    assert mean == "workers=1"
    assert cells[:2] == ["seed=1, workers=1", "seed=2, workers=1"]
    assert cells[2] == "seed=3, workers=1, grad_norm_clip was 0.5 until step 5"
    assert cells[3] == "seed=4, workers=2"


# --- Seeds that are behind ---


def legend(runs):
    return [text.get_text() for text in plot.draw(runs).legends[0].get_texts()]


@pytest.mark.parametrize("ends_early", [False, True])
def test_late_seed_does_not_cut_short_the_mean_of_two_that_have_finished(make_run, ends_early):
    length = "train.n_steps=1000" if ends_early else "train.n_steps=30"
    log = start(remark="The run has finished early, after step 30 of 1,000" if ends_early else "")
    runs = [make_run("base-1", 1, length, losses=(9,))]
    runs += [make_run(f"base-{seed}", seed, length, log=log, losses=(8, 7, seed)) for seed in (2, 3)]

    late, mean = legend(runs)
    assert late.endswith("seed=1: 9.000 at step 10, one evaluation")
    assert re.search(r": 2.500 (at step 30 )?\(2 seeds\)", mean)
    assert [row["last val loss"] for row in means(runs)] == ["2.5000 (0.7071)"]


def test_seed_with_a_nan_is_not_dropped_from_the_table_as_late(make_run):
    runs = [make_run("base-1", 1, losses=(9, nan)), make_run("base-2", 2), make_run("base-3", 3)]
    assert [row["last val loss"] for row in means(runs)] == ["NaN"]


# --- Speed ---


def test_each_file_of_a_run_is_read_once(make_run, monkeypatch):
    runs = [make_run(f"gossip-{seed}", seed) for seed in (1, 2)]
    ddp = "train.backend=pytorchddp"
    runs += [make_run(f"ddp-{n}", 1, ddp, f"train.n_steps={10 * n}", losses=(6, 5, 4)[:n]) for n in (2, 3)]
    for run in runs:
        (run.directory / "checkpoint/step-000000010").mkdir(parents=True)
        (run.directory / "checkpoint/step-000000010/index.json").write_text('{"workers": [{}]}')

    paths = []
    read_text = Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda path, **options: paths.append(path) or read_text(path, **options))
    assert plot.main([str(run.directory) for run in runs]) == 0
    assert len(paths) == len(set(paths)) >= 2 * len(runs)
