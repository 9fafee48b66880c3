"""The warnings of a `decent join` run that continues from a checkpoint which its users may not expect.

The newest checkpoint on any disk wins. Usually the first machine has trained it too, and it descends from all the
others. checkpoint/descent.py shows how it may not.
"""

from pathlib import Path
from typing import NamedTuple

from loguru import logger

from decent.join.worker.handover import MAX_MISSED_STEPS, find_last_common_step
from decent.ranks.launch import machine_name
from decent.ranks.world import World
from decent.run.checkpoint import storage
from decent.run.checkpoint.descent import Descent
from decent.run.checkpoint.format import CheckpointIndex


class _Disk(NamedTuple):
    """A disk, compared with the checkpoint from which the run continues."""

    host: str
    is_empty: bool
    holds_chosen: bool
    replaced_steps: tuple[int, int] | None


def warn_of_other_disks(world: World, folder: Path, chosen: CheckpointIndex) -> None:
    """Warn on all machines if the checkpoint that was chosen is adopted, or replaces other steps. A collective."""
    own = None
    if world.is_writer:
        own = _Disk(
            host=machine_name(),
            is_empty=not storage.list_checkpoints(folder),
            holds_chosen=storage.may_be_complete(folder / chosen.path.name),
            replaced_steps=_find_replaced_steps(folder, chosen),
        )
    disks = [disk for disk in world.all_gather(own) if disk]

    _warn_of_adopted_copy(disks, folder.parent.name, chosen)
    _warn_of_replaced_steps(disks, folder, chosen)


def _warn_of_adopted_copy(disks: list[_Disk], run_name: str, chosen: CheckpointIndex) -> None:
    hosts = [disk.host for disk in disks if disk.holds_chosen]
    if hosts and disks[0].is_empty:
        logger.warning(
            f"The first machine has no checkpoint of {run_name}, so the run continues from step {chosen.step} of the "
            f"copy on {' and '.join(hosts)}. For a new run, press Ctrl-C on the first machine, and choose another "
            "log.run_name"
        )


def _warn_of_replaced_steps(disks: list[_Disk], folder: Path, chosen: CheckpointIndex) -> None:
    hosts_by_steps: dict[tuple[int, ...], list[str]] = {}
    for disk in disks:
        if disk.replaced_steps:
            hosts_by_steps.setdefault(tuple(disk.replaced_steps), []).append(disk.host)

    for (first, last), hosts in hosts_by_steps.items():
        logger.warning(
            f"Steps {first} to {last}, as {' and '.join(hosts)} trained them, are replaced: the run continues from "
            f"step {chosen.step} of machines that trained on separately. To keep them, copy their checkpoint out of "
            f"{folder} there, before newer ones displace it"
        )


def _find_replaced_steps(folder: Path, chosen: CheckpointIndex) -> tuple[int, int] | None:
    """Return the first and the last step of this disk's newest checkpoint that `chosen` lacks, if they matter."""
    own = storage.read_newest_index(folder)
    if own is None:
        return None

    # After a crash, the machines are a few steps apart. Each keeps its own state then, so nothing is lost.
    common_step = find_last_common_step(Descent.of(own).starts, Descent.of(chosen).starts)
    if common_step is None or own.step - common_step <= MAX_MISSED_STEPS:
        return None
    return common_step + 1, own.step
