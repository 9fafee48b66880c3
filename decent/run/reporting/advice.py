"""Advice that a user can type as it stands.

The launcher's command line is unknown here. But a later override replaces an earlier one, so advice names the overrides
to append. Put these phrases at the end of a line or before a parenthesis, so that no punctuation gets copied with them.
"""

import shlex
from pathlib import Path

from decent.files.free_path import suggest_free_path
from decent.run import Config
from decent.run.data_history import DataHistory
from decent.run.weights.pretrained import sizes_of

_LR_DIVISOR = 3


def same_run(run_dir: Path, *overrides: str) -> str:
    """Return how to resume a run with these overrides. Its name is among them, because the command may lack one."""
    return f"run the same command with {shlex.join([f'log.run_name={run_dir.name}', *overrides])}"


def new_run(run_dir: Path, *overrides: str, suffix: str = "") -> str:
    """Return how to start another run beside this one, under a name that is still free.

    Args:
        suffix: for the name, so that two pieces of advice do not lead into the same run.
    """
    return same_run(suggest_free_path(run_dir.parent, run_dir.name + suffix), *overrides)


def with_rate(cfg: Config, lr: float) -> list[str]:
    """Return the overrides for another peak learning rate. The final rate keeps its ratio to that."""
    schedule = cfg.train.lr_schedule
    overrides = [f"train.lr_schedule.lr={lr:.2g}"]
    if schedule.eta_min and schedule.lr and schedule.name != "constant":
        overrides.append(f"train.lr_schedule.eta_min={lr * (schedule.eta_min / schedule.lr):.2g}")
    return overrides


def with_lower_rate(cfg: Config) -> list[str]:
    return with_rate(cfg, cfg.train.lr_schedule.lr / _LR_DIVISOR)


def from_checkpoint(cfg: Config, checkpoint: Path | None) -> list[str]:
    """Return the overrides with which a new run continues from a checkpoint. Without one, it starts as this one did."""
    if checkpoint is None:
        return []
    return [f"checkpoint={checkpoint}", "init_from=None"] if cfg.init_from else [f"checkpoint={checkpoint}"]


def from_original_model(cfg: Config, history: DataHistory) -> list[str]:
    """Return the overrides with which a new run starts from the last model that had seen no version of the dataset."""
    first = history.first_version
    sources = {"init_from": first["init_from"], "checkpoint": first["checkpoint"]}
    overrides = [f"{key}={source or None}" for key, source in sources.items() if source != getattr(cfg, key)]

    # The configuration may have left the sizes to the model that it names.
    starts_from_scratch = not any(sources.values())
    if overrides and starts_from_scratch:
        sizes = dict(sizes_of(cfg))
        overrides.append(f"train.context_length={sizes.pop('context_length')}")
        overrides += [f"model.{key}={value}" for key, value in sizes.items()]
    return overrides
