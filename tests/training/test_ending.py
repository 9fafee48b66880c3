"""The end of a run: its last lines, and early stopping."""

import errno
import signal

import numpy as np
import pytest

from decent import DecentDP
from decent.files import atomic
from decent.run.checkpoint import writer
from tests.support.checkpoints import rewind, run_in, steps_saved
from tests.support.faults.disks import fail_once, fill_disk
from tests.support.faults.processes import raise_error, send_signal, set_attribute
from tests.support.injection import inject
from tests.support.launcher import timeless, write_corpus

LONG = ("train.n_steps=40", "log.eval_interval=2", "log.keep_checkpoints=99")


@pytest.fixture(scope="module")
def overfitting(tmp_path_factory):
    """Provide the override for a corpus whose training split repeats 40 tokens, half of which are rare otherwise."""
    directory = tmp_path_factory.mktemp("overfitting") / "corpus"
    write_corpus(directory)
    tokens = np.concatenate([np.arange(20), np.arange(200, 220)])
    np.tile(np.random.default_rng(0).permutation(tokens), 5).astype("<u2").tofile(directory / "train.bin")
    return f"data_dir={directory}"


def messages(run):
    return [line.partition("] ")[2] for line in run.log]


def test_finished_run_ends_with_its_best_model_and_a_command(launcher):
    run = launcher.compare_with()
    best = min(run.metrics, key=lambda metrics: metrics["val_loss"])
    run_dir = f"log/{run.dir.name}"
    assert messages(run)[-3:] == [
        "The run has finished: all 12 steps are done",
        f"Best model: validation loss {best['val_loss']:.4f} after step {best['step']}, in {run_dir}/best_model.pth",
        f"To generate text: python -m decent sample {run_dir}",
    ]


def test_run_that_stops_before_an_evaluation_points_to_its_checkpoint(launcher):
    first = inject(send_signal, signal.SIGTERM).at_call(2, DecentDP, "mix")
    run = launcher.run("log.eval_interval=1000", first=first, code=143)
    assert any(line.startswith("Stopping on request") for line in messages(run)[-4:])
    assert run.log[-1].endswith(f"sample log/{run.dir.name}/checkpoint")


def test_failed_run_names_its_best_model_and_then_the_cause(launcher):
    run = launcher.run(first=inject(raise_error, RuntimeError("broken")).at_call(8, DecentDP, "mix"), code=1)
    failed, best, _, cause = messages(run)[-4:]
    assert (failed, cause) == ("The run has failed after step 7", "broken")
    assert "after step 5" in best


def test_run_whose_last_step_is_not_saved_ends_with_the_reason(launcher):
    run = launcher.run(first=inject(fill_disk, max_file_bytes=60_000).at_call(11, DecentDP, "mix"), code=1)
    assert "The last step was not saved" in run.log[-1]
    assert "File too large" in run.log[-1]


@pytest.mark.extended
def test_loss_that_has_risen_and_an_untrained_best_model_get_a_warning(launcher, overfitting):
    run = launcher.compare_with(overfitting, *LONG)
    assert any("WARNING] The validation loss has risen" in line for line in run.log[-5:])

    base = launcher.compare_with(*LONG)
    tuned = launcher.run(overfitting, f"init_from={base.dir}", code=0)
    [warning] = [line for line in tuned.log if "WARNING" in line]
    assert "from before training" in warning
    assert f"{tuned.dir.name}/checkpoint" in warning


@pytest.mark.extended
@pytest.mark.parametrize("n", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_early_stopping_holds_across_a_resume_until_it_is_turned_off(launcher, overfitting, tmp_path, n):
    whole = timeless(launcher.compare_with(overfitting, *LONG, n=n))
    losses = [metrics["val_loss"] for metrics in whole]
    n_evaluations = next(i for i in range(4, len(losses)) if min(losses[i - 3 : i]) >= min(losses[: i - 3]))
    last_step = whole[n_evaluations - 1]["step"]

    keys = (overfitting, *LONG, "train.patience=3", "log.checkpoint_interval=7")
    stopped = run_in(tmp_path / "a", launcher, *keys, n=n)
    assert timeless(stopped) == whole[:n_evaluations]
    assert steps_saved(stopped.log_dir)[-1] == last_step
    assert any(f"finished early, after step {last_step} of 40" in line for line in stopped.log)

    interrupted = rewind(stopped, tmp_path / "b", to_step=last_step - 1)
    for place in (interrupted, tmp_path / "a"):
        assert timeless(run_in(place, launcher, *keys, n=n)) == whole[:n_evaluations]
    assert timeless(run_in(tmp_path / "a", launcher, *keys, "train.patience=None", n=n)) == whole


@pytest.mark.extended
def test_patience_counts_only_evaluations_that_were_made(launcher, overfitting, tmp_path):
    keys = (overfitting, "train.lr_schedule.name=constant", "train.lr_schedule.lr=0")  # The first loss stays the best.
    run_in(tmp_path, launcher, *keys, "log.eval_interval=10", "train.n_steps=20")
    run = run_in(tmp_path, launcher, *keys, "log.eval_interval=1", "train.n_steps=40", "train.patience=4")
    assert [metrics["step"] for metrics in run.metrics] == [10, 20, 21, 22, 23]


@pytest.mark.fault
@pytest.mark.parametrize("checkpoint_interval", [4, 1000], ids=["scheduled", "unscheduled"])
def test_early_stopping_saves_its_last_step_although_a_write_has_failed(launcher, checkpoint_interval):
    short_outage = (
        inject(set_attribute, atomic, "RETRY_PAUSES_S", ())
        + inject(set_attribute, writer, "_OUTAGE_PAUSES_S", (0,))
        + inject(fail_once, "replace", "worker-00000", errno.EIO)
    )
    keys = ("train.lr_schedule.name=constant", "train.lr_schedule.lr=0", "train.patience=1", "log.eval_interval=2")
    run = launcher.run(*keys, f"log.checkpoint_interval={checkpoint_interval}", first=short_outage, code=0)
    assert [path.parent.name for path in run.dir.glob("checkpoint/*/index.json")] == ["step-000000004"]


@pytest.mark.extended
def test_early_stopping_before_the_decay_of_wsd_gets_a_warning(launcher, overfitting):
    run = launcher.run(overfitting, *LONG, "train.patience=1", "train.lr_schedule.name=wsd", code=0)
    assert any("WARNING" in line and "had not begun to decay" in line for line in run.log)
