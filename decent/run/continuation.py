"""The settings that depend on the checkpoint from which a run continues. All others come from the configuration."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import tomli

from decent.ranks.world import World
from decent.run import Config, upgrade
from decent.run.checkpoint_files import DamagedCheckpoint, Saved, list_checkpoints, read_index
from decent.run.directory import CONFIG, find_checkpoints
from decent.run.job import Run

CODECS = ("int8", "int4", "int1")


class _Past(NamedTuple):
    """The run at its newest checkpoint on one disk. Of two such records, the greater one counts."""

    is_own: bool  # False for a checkpoint of the run that this one branches off
    step: int
    tokens: int
    sampling: str
    comm_dtype: str


def resolve_continuation(run: Run) -> Run:
    """Return the run with the sampling and the codec that it began with, and its length in steps. A collective.

    Raises a SetupError if train.max_tokens leaves too few steps.
    """
    cfg = run.cfg
    kept: dict[str, str] = {}

    with run.world.raise_on_all_ranks():
        past = max(filter(None, run.world.all_gather(_read_past(run.world, cfg))), default=None)
        if past and cfg.train.sampling != past.sampling:
            kept["sampling"] = past.sampling
        if past and cfg.train.comm_dtype == "auto" and past.comm_dtype in CODECS:
            kept["comm_dtype"] = past.comm_dtype

        resolved = _resolve_length(cfg.with_train_keys(**kept), past)

    remarks = [
        f'train.{key} = "{getattr(cfg.train, key)}" applies to runs that start at step 0: this one keeps "{value}"'
        for key, value in kept.items()
    ]
    return replace(run, cfg=resolved, remarks=(*run.remarks, *remarks))


def _resolve_length(cfg: Config, past: _Past | None) -> Config:
    max_tokens = cfg.train.max_tokens
    if max_tokens is None:
        return cfg

    tokens_per_step = cfg.train.tokens_per_step
    if max_tokens < tokens_per_step:
        raise ValueError(
            f"train.max_tokens = {max_tokens} is less than one step of {tokens_per_step:,} tokens: "
            "raise it, or give the length as train.n_steps"
        )

    cfg = cfg.with_length_in_steps(past.step, past.tokens) if past else cfg.with_length_in_steps()
    conflicts = "; ".join(cfg.train.find_length_conflicts())
    if conflicts:
        raise ValueError(f"train.max_tokens = {max_tokens} gives {cfg.train.n_steps} steps, and {conflicts}")
    return cfg


def _read_past(world: World, cfg: Config) -> _Past | None:
    """Return None if this disk has no checkpoint whose steps the run would continue."""
    folder = find_checkpoints(cfg, world)
    saved = _read_newest_index(folder) if folder else None
    if saved is None or saved.about["backend"] != cfg.train.backend:
        return None

    position = saved.about.get("data_position")
    if position:
        tokens = sum(position["tokens"].values())
    else:
        progress = upgrade.find_old_progress(saved) or upgrade.assume_progress(saved, cfg)
        tokens = progress.tokens

    return _Past(
        is_own=folder != Path(cfg.checkpoint),
        step=saved.step,
        tokens=tokens,
        sampling=position["sampling"] if position else "random",
        comm_dtype=_read_comm_dtype(saved.run_dir),
    )


def _read_newest_index(folder: Path) -> Saved | None:
    for path in reversed(list_checkpoints(folder)):
        with suppress(DamagedCheckpoint):  # Checkpoints.restore reports it.
            return read_index(path)
    return None


def _read_comm_dtype(run_dir: Path) -> str:
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(tomli.loads((run_dir / CONFIG).read_text(encoding="utf-8"))["train"]["comm_dtype"])
    return ""
