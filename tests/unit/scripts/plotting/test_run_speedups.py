"""scripts/plotting/run_speedups.py: the sentence with which `plot` compares a run with DDP."""

import json
from math import nan

import pytest

from scripts import plot
from scripts.common.run_files import read_run
from scripts.plotting.run_speedups import describe_speedups
from tests.support.checkpoints import run_in
from tests.support.run_dirs import write_run

DDP = "train.backend=pytorchddp"
CLUSTER = "[10:00:00  INFO] Backend: any (a, b); 16 workers on 4 nodes, NVIDIA A100, torch 2.13.0\n"
ONE_NODE = CLUSTER.replace("4 nodes", "1 node")


@pytest.fixture
def make_run(tmp_path):
    (tmp_path / "log").mkdir()

    def make(name, *overrides, loss, n_steps=1000, step_s=2.0, log=CLUSTER, earlier_loss=9.0, **metrics):
        directory = write_run(tmp_path / "log" / name, f"train.n_steps={n_steps}", *overrides, losses=())
        last = {"step": n_steps, "val_loss": loss, "total_train_time_s": n_steps * step_s, "val_sequences": 8}
        first = last | {"step": 1, "val_loss": earlier_loss}
        (directory / "metrics.jsonl").write_text(f"{json.dumps(first)}\n{json.dumps(last | metrics)}\n")
        if log:
            (directory / "train.log").write_text(log)
        return read_run(directory)

    return make


def make_ddp_runs(make_run, **options):
    return [make_run("ddp", DDP, loss=3.0, **options), make_run("ddp-70", DDP, loss=3.1, n_steps=700, **options)]


@pytest.mark.parametrize(
    ("loss", "step_s", "n_steps", "verdict"),
    [
        (3.05, 1.0, 1000, "1.67 times sooner"),  # DDP needs sqrt(700 x 1,000) = 836.7 steps, or 1,673 s.
        (3.05, 1.9, 1000, "1.14 times later"),  # 1,900 / 1,673
        (3.05, 1.0, 1200, "1.39 times sooner"),  # 1,673 / 1,200
        (3.02, 1.6, 1000, "1.16 times sooner"),  # 2 / 1.6 x 0.7^0.2
        (2.9, 1.0, 1000, "at least 2.00 times sooner"),
        (2.9, 2.5, 1000, "at most 1.25 times later"),
        (3.2, 1.0, 1000, "at most 1.40 times sooner"),
        (3.2, 2.1, 1000, "at least 1.50 times later"),
    ],
)
def test_ratio_is_interpolated_between_ddps_runs_and_bounded_outside(make_run, loss, step_s, n_steps, verdict):
    runs = [make_run("islands", loss=loss, step_s=step_s, n_steps=n_steps), *make_ddp_runs(make_run)]
    assert describe_speedups(runs) == [f"log/islands reached its final loss {verdict} than DDP, in training time"]


@pytest.mark.parametrize(
    ("log", "ddp_log", "reason"),
    [
        (ONE_NODE, ONE_NODE, "one node"),
        (CLUSTER + "[10:00:00  INFO] Shared GPUs: 16 workers take turns on 4\n", CLUSTER, "shared GPUs"),
        (CLUSTER.replace("A100", "H100"), CLUSTER, "differs"),
        (CLUSTER.replace("16 workers", "8 workers") + CLUSTER, CLUSTER, "differs"),
        (CLUSTER, None, "unknown"),
    ],
)
def test_steps_are_compared_if_times_cannot_be(make_run, log, ddp_log, reason):
    runs = [make_run("islands", loss=3.05, step_s=1, log=log), *make_ddp_runs(make_run, log=ddp_log)]
    [sentence] = describe_speedups(runs)
    assert "1.20 times later than DDP, in steps and not in time. " in sentence  # 1,000 / 836.7
    assert reason in sentence


@pytest.mark.parametrize("loss", [2.9, 3.05, 3.3])
def test_longer_run_of_ddp_that_ends_higher_gives_no_ratio(make_run, loss):
    runs = [make_run("islands", loss=loss), *make_ddp_runs(make_run), make_run("long", DDP, loss=3.2, n_steps=2000)]
    [sentence] = describe_speedups(runs)
    assert "2,000 steps" in sentence
    assert "times" not in sentence


@pytest.mark.parametrize(
    ("overrides", "metrics"),
    [
        (["model.n_layers=3"], {}),
        (["data_dir=other"], {}),
        (["train.global_batch_size=64"], {}),
        (["train.context_length=64"], {}),
        ([], {"val_sequences": 9}),
        ([], {"step": 500}),
    ],
)
def test_run_that_is_unfinished_or_not_comparable_is_left_out(make_run, overrides, metrics):
    short = make_run("ddp-70", DDP, *overrides, loss=3.1, n_steps=700, **metrics)
    assert describe_speedups([make_run("islands", loss=3.05), make_run("ddp", DDP, loss=3.0), short]) == []


def test_ddp_counts_with_its_best_settings_and_the_mean_of_their_seeds(make_run):
    runs = [
        make_run("islands", loss=3.06, step_s=1),
        make_run("untuned", DDP, "train.lr_schedule.lr=1", loss=3.09),
        make_run("seed", DDP, "train.seed=1", loss=3.04),
        *make_ddp_runs(make_run),
    ]
    [sentence] = describe_speedups(runs)
    assert "1.67 times sooner" in sentence  # 3.06 lies halfway between 3.02 and 3.1.


def test_slower_variant_of_ddp_does_not_raise_the_speedup(make_run):
    slower = make_run("slower", DDP, "train.amp=false", loss=2.9999, step_s=4)
    [sentence] = describe_speedups([make_run("islands", loss=3.05, step_s=1), slower, *make_ddp_runs(make_run)])
    assert "1.67 times sooner" in sentence


@pytest.mark.parametrize("slow_name", ["ddp", "ddp-70", "seed"])
def test_job_of_ddp_on_slow_nodes_does_not_raise_the_speedup(make_run, slow_name):
    jobs = {"ddp": (3.0, 1000), "seed": (3.0, 1000), "ddp-70": (3.1, 700)}
    runs = [make_run("islands", loss=3.05, step_s=1)]
    for seed, (name, (loss, n_steps)) in enumerate(jobs.items()):
        step_s = 3 if name == slow_name else 2
        runs.append(make_run(name, DDP, f"train.seed={seed}", loss=loss, n_steps=n_steps, step_s=step_s))

    [sentence] = describe_speedups(runs)
    assert "1.67 times sooner" in sentence


@pytest.mark.parametrize("name", ["islands", "ddp", "ddp-70"])
def test_diverged_run_is_named_in_place_of_a_ratio(make_run, name):
    def make(job, *overrides, loss, **options):
        return make_run(job, *overrides, loss=7.5 if job == name else loss, earlier_loss=3.6, **options)

    runs = [make("islands", loss=3.05), make("ddp", DDP, loss=3.0), make("ddp-70", DDP, loss=3.1, n_steps=700)]
    [sentence] = describe_speedups(runs)
    assert f"log/{name} has risen" in sentence
    assert "times" not in sentence


@pytest.mark.parametrize(("rise", "verdict"), [(0.24, "1.67 times sooner"), (0.26, "log/islands has risen")])
def test_run_has_diverged_if_it_ends_over_a_quarter_above_its_best_loss(make_run, rise, verdict):
    islands = make_run("islands", loss=3.05, earlier_loss=3.05 - rise, step_s=1)
    [sentence] = describe_speedups([islands, *make_ddp_runs(make_run)])
    assert verdict in sentence


@pytest.mark.parametrize("name", ["islands", "ddp", "ddp-70"])
@pytest.mark.parametrize(
    "ending",
    [{"val_loss": None}, {"val_loss": nan}, {"val_loss": None, "earlier_loss": None}, {"val_loss": None, "step": 500}],
    ids=["null", "NaN", "never finite", "failed halfway"],
)
def test_run_whose_last_loss_is_not_finite_is_named_in_place_of_a_ratio(make_run, name, ending):
    def make(job, *overrides, **options):
        return make_run(job, *overrides, **options, **(ending if job == name else {}))

    runs = [make("islands", loss=3.05), make("ddp", DDP, loss=3.0), make("ddp-70", DDP, loss=3.1, n_steps=700)]
    [sentence] = describe_speedups(runs)
    assert f"the loss of log/{name} is not finite" in sentence
    assert "times" not in sentence


@pytest.mark.parametrize("loss", [7.5, None])
def test_diverged_run_of_ddp_is_left_out_if_the_others_suffice(make_run, loss):
    diverged = make_run("ddp-85", DDP, loss=loss, earlier_loss=3.6, n_steps=850)
    [sentence] = describe_speedups([make_run("islands", loss=3.05, step_s=1), diverged, *make_ddp_runs(make_run)])
    assert "1.67 times sooner" in sentence


@pytest.mark.extended
@pytest.mark.parametrize(("nodes", "ending"), [(2, "in training time"), (1, "one node")])
def test_plot_finds_the_real_nodes_of_trained_runs(launcher, tmp_path, capsys, nodes, ending):
    jobs = {"gossip": ["train.topology_node_size=1"], "ddp": [DDP], "short": [DDP, "train.n_steps=8"]}
    runs = [run_in(tmp_path / name, launcher, *keys, n=2, nodes=nodes, code=0) for name, keys in jobs.items()]
    assert plot.main([str(run.dir) for run in runs]) == 0

    output = capsys.readouterr()
    assert output.out == f"{runs[0].dir}/comparison.png\n"
    assert output.err.endswith(f"{ending}\n")
