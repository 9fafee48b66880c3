"""Starting a run from the model that cfg.init_from names, which only rank 0 is sure to have."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from decent.ranks.world import World
from decent.run import Config
from decent.run.checkpoint import legacy
from decent.run.data_position import DataCursor, find_position, stage_of_weights
from decent.run.evaluation_setup import Setup
from decent.run.interfaces import Dataset, LanguageModel
from decent.run.progress import announce
from decent.run.weights.pretrained import load_first_weights_


def load_on_all_ranks_(
    world: World, cfg: Config, gpt: LanguageModel, dataset: Dataset, *, may_open: bool, warn: Callable[[str], None]
) -> tuple[str, ...]:
    """Load cfg.init_from into gpt, and return rank 0's lines for the log. A collective.

    A rank that lacks the model gets rank 0's parameters when the backend is created.

    Args:
        may_open: whether this rank's own user has set cfg.init_from.
        warn: takes a line for the log that is a warning.
    """
    remarks: tuple[str, ...] = ()

    # Rank 0 goes first, so that the others may find its download on a shared disk.
    if world.rank == 0:
        announce(f"Loading the weights of {cfg.init_from}")
        remarks = load_first_weights_(gpt, cfg, dataset, warn=warn)

    # A path that exists only on some nodes must not be mistaken for the name of a model on the Hub.
    is_local_path = world.all_gather(may_open and Path(cfg.init_from).exists())
    if may_open and world.rank > 0 and is_local_path[world.rank] == is_local_path[0]:
        with suppress(ValueError, OSError):
            load_first_weights_(gpt, cfg, dataset, warn=warn)
    return remarks


def begin_second_stage(world: World, cfg: Config, gpt: LanguageModel, *, cursor: DataCursor, setup: Setup) -> None:
    """Set the position in the data to what follows cfg.init_from. A collective."""
    source = Path(cfg.init_from)
    position = find_position(source) if world.rank == 0 else None  # The others may lack the model.
    if position:
        position = legacy.rename_datasets(position, setup)
        position = legacy.with_datasets(position, source)

    position, new_stage = world.all_gather((position, stage_of_weights(gpt)))[0]
    cursor.begin_stage(cfg.init_from, position, new_stage)
