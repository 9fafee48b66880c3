"""Noticing that a `decent join` run continues from a checkpoint that lacks steps which a machine has trained.

The newest checkpoint on any disk wins. Usually it descends from all the others. But machines that have lost each other
may both have trained on, and then one side's steps are replaced:

    start a, all       1 ... 487
    start b, friends         488 ... 547             ancestry {a: 487, b: 547}
    start c, first           488 ......... 600       ancestry {a: 487, c: 600}
"""

import socket
from contextlib import suppress
from pathlib import Path

from loguru import logger

from decent.ranks.world import World
from decent.run.checkpoint import storage
from decent.run.checkpoint.format import CheckpointIndex, DamagedCheckpoint
from decent.run.checkpoint.handover import MAX_MISSED_STEPS, find_last_common_step

Ancestry = dict[str, int]  # the ids of the starts that led to a state, oldest first, each with its last step that did

_MAX_STARTS = 200


def ancestry_of(saved: CheckpointIndex | None) -> Ancestry:
    """Return what a start inherits from its checkpoint. One that records no ancestry is the root of its descendants."""
    if saved is None:
        return {"none": 0}
    ancestry = saved.about.get("ancestry") or {saved.id[:12]: saved.step}
    return dict(list(ancestry.items())[-_MAX_STARTS:])


def warn_of_replaced_steps(world: World, folder: Path, chosen: CheckpointIndex) -> None:
    """Warn on all machines if the checkpoint that was chosen lacks steps that some disk holds. A collective."""
    replaced = _find_replaced_steps(folder, chosen) if world.is_writer else None
    hosts_by_steps: dict[tuple[int, ...], list[str]] = {}
    for steps, host in world.all_gather((replaced, socket.gethostname())):
        if steps:
            hosts_by_steps.setdefault(tuple(steps), []).append(host)

    for (first, last), hosts in hosts_by_steps.items():
        logger.warning(
            f"Steps {first} to {last}, as {' and '.join(hosts)} trained them, are replaced: the run continues from "
            f"step {chosen.step} of machines that trained on separately. To keep them, copy their checkpoint out of "
            f"{folder} there, before newer ones displace it"
        )


def _find_replaced_steps(folder: Path, chosen: CheckpointIndex) -> tuple[int, int] | None:
    """Return the first and the last step of this disk's newest checkpoint that `chosen` lacks, if they matter."""
    for path in reversed(storage.list_checkpoints(folder)):
        with suppress(DamagedCheckpoint):
            own = storage.read_index(path)
            common_step = find_last_common_step(ancestry_of(own), ancestry_of(chosen))

            # After a crash, the machines are a few steps apart. Each keeps its own state then, so nothing is lost.
            if common_step is None or own.step - common_step <= MAX_MISSED_STEPS:
                return None
            return common_step + 1, own.step
    return None
