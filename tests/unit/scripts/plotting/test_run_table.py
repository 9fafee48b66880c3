"""scripts/plotting/run_table.py: units, means over seeds, and which runs count as comparable."""

import json
import shutil
from itertools import product
from math import nan

import pytest

from scripts import plot
from scripts.common.run_files import read_run
from scripts.plotting.run_table import find_caveat, make_table
from tests.support.launcher import ROOT
from tests.support.plot_labels import label_runs
from tests.support.run_dirs import write_run

pytestmark = pytest.mark.extended


def make_run(directory, *overrides, recorded=None, source_hash=None, **options):
    """Return a run. `recorded` has the workers and the identities of both splits for a checkpoint, as in "4 a b"."""
    write_run(directory, *overrides, **options)
    if recorded:
        n_workers, train, val = recorded.split()
        position = {"order": f"{train}; random", "datasets": [{"train": train, "val": val}]}
        checkpoint = directory / "checkpoint/step-000000010"
        checkpoint.mkdir(parents=True)
        index = {"about": {"data_position": position}, "workers": [{}] * int(n_workers)}
        if source_hash:
            index["about"]["code"] = {"source_hash": source_hash}
        (checkpoint / "index.json").write_text(json.dumps(index))
    return read_run(directory)


def means(runs):
    return make_table(runs)[len(runs) :]


@pytest.mark.parametrize(
    ("n_evaluations", "heading", "cells"),
    [(59, "training minutes", ["3.00", "59.00"]), (60, "training hours", ["0.050", "1.000"])],
)
def test_longest_run_decides_the_unit_of_time(tmp_path, n_evaluations, heading, cells):
    runs = [make_run(tmp_path / "short"), make_run(tmp_path / "long", losses=[5] * n_evaluations)]
    assert [row[heading] for row in make_table(runs)] == cells


def test_each_experiment_gets_the_mean_and_standard_deviation_of_its_seeds(tmp_path):
    losses = {1: (6, 3, 4), 2: (6, 5, 5), 3: (6, 7, 6)}
    runs = [
        make_run(tmp_path / f"{name}{seed}", f"train.backend={backend}", f"train.seed={seed}", losses=losses[seed])
        for seed in losses
        for name, backend in (("ddp", "pytorchddp"), ("gossip", "decentdp"))
    ]
    ddp, gossip = means(runs)

    assert (ddp["run"], ddp["method"]) == ("mean (sd) of ddp1, ddp2, ddp3", "DDP, accumadamw")
    assert gossip["run"] == "mean (sd) of gossip1, gossip2, gossip3"
    assert (gossip["last val loss"], gossip["best val loss"]) == ("5.0000 (1.0000)", "4.6667 (1.5275)")


@pytest.mark.parametrize(
    ("losses", "steps", "mean"),
    [((8, 7), "20 of 30", "6.0000 (1.4142)"), ((8, 7, nan), "30", "NaN"), ((), "0 of 30", "")],
)
def test_mean_is_taken_at_a_step_that_all_seeds_have_reached(tmp_path, losses, steps, mean):
    [row] = means([make_run(tmp_path / "a", "train.seed=1"), make_run(tmp_path / "b", "train.seed=2", losses=losses)])
    assert (row["steps"], row["last val loss"]) == (steps, mean)


def test_mean_of_runs_with_long_names_goes_by_their_pattern(tmp_path):
    runs = [make_run(tmp_path / f"parallel-gossip-{seed}", f"train.seed={seed}") for seed in range(3)]
    assert [row["run"] for row in means(runs)] == ["mean (sd) of parallel-gossip-*, 3 runs"]


def test_run_that_is_named_twice_counts_once(tmp_path):
    a = make_run(tmp_path / "a", "train.seed=1")
    b = make_run(tmp_path / "b", "train.seed=2")
    assert [row["run"] for row in means([a, b, a])] == ["mean (sd) of a, b"]


@pytest.mark.parametrize(
    ("setting", "recorded", "is_repetition", "caveat"),
    [
        ("log_dir=elsewhere", "4 train val", True, None),
        ("data_dir=copy", "4 train val", True, None),
        ("log_dir=elsewhere", None, True, None),
        ("data_dir=copy", None, False, "comparable only if"),
        ("log_dir=elsewhere", "4 train other", False, "different data (other; val)"),
        ("log_dir=elsewhere", "4 other val", False, None),
        ("log_dir=elsewhere", "8 train val", False, None),
        ("train.lr_schedule.lr=0.5", "4 train val", False, None),
        ("train.seed=1", "4 train val", False, None),
    ],
)
def test_recorded_identity_decides_and_else_the_path(tmp_path, setting, recorded, is_repetition, caveat):
    runs = [
        make_run(tmp_path / "a", "train.seed=1", recorded="4 train val"),
        make_run(tmp_path / "b", "train.seed=2", setting, recorded=recorded),
    ]
    assert len(means(runs)) == is_repetition
    if caveat:
        assert caveat in find_caveat(runs)
    else:
        assert find_caveat(runs) is None


def settings_column(runs):
    return [row.get("settings") for row in make_table(runs)]


def test_last_column_names_what_a_sweep_varies(tmp_path):
    runs = [
        make_run(tmp_path / f"{lr}-{seed}", f"train.lr_schedule.lr={lr}", f"train.seed={seed}")
        for lr in (0.1, 0.2)
        for seed in (1, 2)
    ]
    earlier_columns = ["run", "method", "steps", "last val loss", "best val loss", "ms/step", "training minutes"]
    assert list(make_table(runs)[0]) == [*earlier_columns, "settings"]

    of_runs = ["seed=1, lr=0.1", "seed=2, lr=0.1", "seed=1, lr=0.2", "seed=2, lr=0.2"]
    assert settings_column(runs) == [*of_runs, "lr=0.1", "lr=0.2"]


@pytest.mark.parametrize(
    ("overrides", "recorded", "cells"),
    [
        ("log_dir=elsewhere log.run_name=other", "4 train val", [None, None]),
        ("data_dir=copy", "4 train val", [None, None]),
        ("data_dir=other", "4 other val", ["", "data_dir=other"]),
        ("log_dir=elsewhere", "8 train val", ["workers=4", "workers=8"]),
        ("log_dir=elsewhere", None, [None, None]),
        ("train.patience=3", None, ["", "patience=3"]),
        ("train.backend=pytorchddp", None, [None, None]),
        ("train.backend=diloco train.streaming=true", None, ["fragments=1", "fragments=auto"]),
        ("train.optim.name=adamw train.optim.betas=[0.9,0.98] train.optim.momentum=0.5", None, [None, None]),
    ],
)
def test_last_column_has_only_settings_that_matter(tmp_path, overrides, recorded, cells):
    runs = [
        make_run(tmp_path / "a", "train.optim.betas=[0.9,0.98]", recorded="4 train val"),
        make_run(tmp_path / "b", "train.optim.betas=[0.9,0.98]", *overrides.split(), recorded=recorded),
    ]
    assert settings_column(runs) == cells


def test_legend_tells_every_run_of_a_grid_by_its_settings(tmp_path):
    grid = list(product((1, 2), (0.1, 0.2), (3, 4)))
    runs = [
        make_run(tmp_path / str(i), f"train.seed={seed}", f"train.lr_schedule.lr={lr}", f"model.n_layers={depth}")
        for i, (seed, lr, depth) in enumerate(grid)
    ]
    labels = [f"{i}, seed={seed}, lr={lr}, n_layers={depth}" for i, (seed, lr, depth) in enumerate(grid)]
    assert label_runs(runs, each=True) == labels


def test_legend_names_the_workers_beside_other_settings(tmp_path):
    runs = [
        make_run(tmp_path / name, f"train.global_batch_size={8 * n}", f"train.lr_schedule.lr={n}", recorded=f"{n} a b")
        for name, n in (("small", 1), ("large", 2))
    ]
    assert label_runs(runs)[1] == "large, global_batch_size=16, lr=2.0, workers=2"


def test_runs_of_an_older_version_with_other_workers_are_no_repetitions(tmp_path):
    runs = [make_run(tmp_path / name, f"train.seed={seed}") for seed, name in enumerate(("islands", "pytorchddp"))]
    for run in runs:
        shutil.copytree(ROOT / "tests/files/f12b63c" / run.directory.name / "checkpoint", run.directory / "checkpoint")
    runs = [read_run(run.directory) for run in runs]
    assert settings_column(runs) == ["seed=0, workers=4", "seed=1, workers=2"]


def test_real_runs_on_copies_of_a_dataset_are_repetitions(launcher, tmp_path):
    (tmp_path / "copy").symlink_to(launcher.corpus)
    directories = [launcher.compare_with().dir, launcher.run("train.seed=7", f"data_dir={tmp_path}/copy", code=0).dir]
    runs = [read_run(directory) for directory in directories]

    assert len(means(runs)) == 1
    assert find_caveat(runs) is None


@pytest.mark.parametrize(
    ("hashes", "groups", "is_reported"),
    [
        (["a", "b", "a", "b"], ["w, y", "x, z"], True),
        (["a", "b"], [], True),
        (["a", None, "a"], ["w, x, y"], False),
        ([None, "a", "b"], ["w, x"], True),
    ],
)
def test_runs_with_different_code_and_unrelated_names_are_not_averaged(tmp_path, capsys, hashes, groups, is_reported):
    runs = [
        make_run(tmp_path / "wxyz"[seed], f"train.seed={seed}", recorded="4 a b", source_hash=source_hash)
        for seed, source_hash in enumerate(hashes)
    ]
    assert [row["run"] for row in means(runs)] == [f"mean (sd) of {group}" for group in groups]

    assert plot.main([str(run.directory) for run in runs]) == 0
    assert ("code=b" in capsys.readouterr().err) == is_reported
