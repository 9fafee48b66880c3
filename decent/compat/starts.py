"""The single record that stood for all kinds of start, and the functions that asked for the launcher themselves."""

from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from decent.backend import InFlight
from decent.join.attempt import Attempt, Ending, Outcome
from decent.ranks.world import World
from decent.replica.flat import find_views
from decent.run import Config
from decent.run.checkpoint import handover as handovers
from decent.run.checkpoint import transfer
from decent.run.checkpoint.descent import MAX_MISSED_STEPS, Descent
from decent.run.checkpoint.format import CheckpointIndex, Handover, WorkerState
from decent.run.checkpoint.resume import find_candidates
from decent.run.checkpoint.starts import ExactStart, HandoverStart, MeanStart
from decent.run.directory import require_same_run
from decent.run.membership import find_membership


class _Fields(NamedTuple):
    saved: CheckpointIndex
    state: WorkerState
    missing: list[int] | None
    is_of_this_run: bool = True
    handover: Handover | None = None


class Start(_Fields):
    """Creating one returns the kind of start that its fields describe."""

    def __new__(
        cls,
        saved: CheckpointIndex,
        state: WorkerState,
        missing: list[int] | None,
        is_of_this_run: bool = True,
        handover: Handover | None = None,
    ) -> Any:
        if handover is not None:
            has_newcomers = state.get("in_flight", {}).get("has_newcomers", bool(handover.receivers))
            return HandoverStart(saved, state, handover, has_newcomers, is_of_this_run)
        if missing is not None:
            return MeanStart(saved, state, missing, is_of_this_run)
        return ExactStart(saved, state, is_of_this_run)


none = property(lambda start: None)
empty = property(lambda start: [])


def find_start(world: World, folder: Path, cfg: Config, *, hands_over: bool = False) -> list[Path]:
    return find_candidates(world, folder, cfg, hands_over=hands_over).paths


def send_model_(world: World, module: nn.Module, handover: Handover, in_flight: InFlight | None = None) -> None:
    trainable = [p for p in module.parameters() if p.requires_grad]
    replacements = find_views(trainable, in_flight["outer"][0]) if in_flight and "outer" in in_flight else {}
    transfer.send_weights_(world, module, handover, replacements)


def keeps_own_states(cfg: Config) -> bool:
    return find_membership(World.from_env()).hands_over(cfg)


def tolerated_steps(cfg: Config) -> int | None:
    return handovers.missed_steps_limit(cfg) if keeps_own_states(cfg) else None


def recent_lineage(saved: CheckpointIndex) -> dict[str, int]:
    recent_starts = Descent.of(saved).recent_starts
    return {start: step for start, step in recent_starts.items() if step >= saved.step - MAX_MISSED_STEPS}


def require_no_other_run(run_dir: Path, run_id: str) -> None:
    require_same_run(run_dir, Descent(run=run_id))


def has_terminal(world: World) -> bool:
    return find_membership(world).has_terminal


def record_run(world: World, cfg: Config, *, name: str, run_id: str, corpus: dict[str, str]) -> None:
    find_membership(world).publish_run(world, cfg, name=name, run_id=run_id, corpus=corpus)


def record_training(world: World) -> None:
    find_membership(world).record_training(world)


def record_giving_up(world: World, exit_code: int) -> None:
    Attempt.of(world).end(Outcome(Ending.OWN_ERROR, final_exit_code=exit_code))


@torch.no_grad()
def fill_with_placeholders_(model: nn.Module) -> None:
    """Give a model that is about to be restored the same weights on every machine. Integers are drawn alike on all."""
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        parameter.copy_(torch.randint(-128, 128, parameter.shape, generator=generator, dtype=torch.int8) / 4096)
