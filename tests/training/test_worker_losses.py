"""The recipe of docs/compare.md logs the validation loss of each worker's own model, and changes no bit of training."""

import re
from statistics import fmean

import pytest
import torch

from config import load_config
from data.loader import TokenDataset
from model import GPT, total_loss
from scripts import plot
from tests.support.front_files import copy_front_files
from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

KEYS = ("model.dropout=0.1", "log.keep_checkpoints=9")


@pytest.fixture(scope="module")
def with_recipe(tmp_path_factory):
    """Provide the options that run train.py as the manual edits it."""
    function, calls = re.findall("```python\n(.*?)```", (ROOT / "docs/compare.md").read_text(), re.DOTALL)
    before, with_line, inside = (f"    {line}\n" for line in calls.splitlines())
    edits = [
        ("train.py", "def estimate_loss(", f"{function}\n\ndef estimate_loss("),
        ("train.py", with_line.rstrip(), f"{before}{with_line}{inside.rstrip()}"),
    ]
    return copy_front_files(tmp_path_factory.mktemp("recipe") / "fork", edits)


def load_workers(run):
    """Return the weights of each worker in a run's last checkpoint."""
    checkpoint = max(run.dir.glob("checkpoint/step-*"))
    return [torch.load(path, weights_only=True)["model"] for path in sorted(checkpoint.glob("*.pt*"))]


def score(run, weights):
    cfg = load_config(run.dir / "config.toml", [])
    gpt = GPT(cfg.model, cfg.train.context_length).eval()
    gpt.load_state_dict(weights)

    dataset = TokenDataset(cfg.data_dir, cfg.train.context_length, seed=0, vocab_size=cfg.model.vocab_size)
    loss_sum, n_tokens = total_loss(gpt, dataset.evaluation("val", cfg.log.eval_steps * cfg.train.global_batch_size, 1))
    return (loss_sum / n_tokens).item()


def test_recipe_reports_the_workers_own_losses_and_changes_no_weight(launcher, with_recipe):
    plain = launcher.run(*KEYS, n=2, code=0)
    run = launcher.run(*KEYS, n=2, code=0, **with_recipe)

    workers = load_workers(run)
    assert len(workers) == 2
    torch.testing.assert_close(workers, load_workers(plain), rtol=0, atol=0)
    assert [record["val_loss"] for record in run.metrics] == [record["val_loss"] for record in plain.metrics]

    losses = [score(run, weights) for weights in workers]
    assert abs(losses[0] - losses[1]) > 1e-4
    assert run.metrics[-1]["worker_val_mean"] == pytest.approx(fmean(losses), abs=1e-5)
    assert run.metrics[-1]["worker_val_worst"] == pytest.approx(max(losses), abs=1e-5)

    panel = plot.draw([plot.read_run(run.dir)], metrics=["worker_val_worst"]).axes[1]
    assert panel.lines[0].get_ydata().tolist() == [record["worker_val_worst"] for record in run.metrics]


def test_workers_of_ddp_have_the_loss_of_the_averaged_model(launcher, with_recipe):
    run = launcher.run(*KEYS, "train.backend=pytorchddp", "log.eval_full=true", n=2, code=0, **with_recipe)
    for record in run.metrics:
        assert record["worker_val_mean"] == record["worker_val_worst"] == pytest.approx(record["val_loss"], abs=1e-5)
