"""Run directories that are written without training."""

import json

import torch

from config import Config, load_config
from decent.ranks.world import World
from decent.run.checkpoint.storage import write_config
from tests.support.launcher import ROOT

WORLD = World(0, 1, 0, 1, torch.device("cpu"))


def make_config(log_dir, name=None, **train):
    return Config.model_validate({"log_dir": str(log_dir), "log": {"run_name": name}, "train": train})


def write_saved_run(log_dir, name, **train):
    """Create the directory of a run that has saved a checkpoint."""
    (log_dir / name / "checkpoint/step-000000005").mkdir(parents=True)
    (log_dir / name / "checkpoint/step-000000005/index.json").touch()
    write_config(log_dir / name, make_config(log_dir, None, **train))
    return log_dir / name


def write_run(directory, *overrides, losses=(6, 5, 4)):
    """Write the files of a run of 30 steps that had these losses after step 10, 20 and so on."""
    directory.mkdir()
    method = ["train.optim.name=accumadamw", "train.lr_schedule.lr=1e-3"]
    cfg = load_config(
        ROOT / "config/quickstart.toml", ["train.n_steps=30", "train.lr_schedule.warmup_steps=1", *method, *overrides]
    )
    (directory / "config.toml").write_text(cfg.to_toml())
    for i, loss in enumerate(losses, 1):
        metrics = {"step": 10 * i, "val_loss": loss, "train_loss": loss - 1, "total_train_time_s": 60 * i}
        metrics |= {"lr": 0.01, "consensus_distance": 0.5, "ms_per_step": 6000}
        with open(directory / "metrics.jsonl", "a") as file:
            file.write(json.dumps(metrics).replace("NaN", "null") + "\n")  # as a run does, for JSON has no nan
    return directory
