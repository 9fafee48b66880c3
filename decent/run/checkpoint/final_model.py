"""Giving every machine the run's best model, when a `decent join` run has finished.

The files differ if a machine has missed evaluations, or if the best evaluation scored each worker's own replica.
"""

import socket
from pathlib import Path
from typing import NamedTuple

import torch

from decent.errors import first_line
from decent.files.atomic import new_file
from decent.ranks.collectives import PIECE_BYTES, Hop, checksum, plan_transfers, send_along_
from decent.ranks.transfer_log import log_transfer
from decent.ranks.world import World
from decent.run.checkpoint.best_model import BestModel, Score, read_best_model


class _Version(NamedTuple):
    """The identity of a best model. It needs a checksum, because gossip's replicas differ but share one score."""

    val_loss: float
    step: int
    checksum: int


def share_best_model(world: World, best_model: BestModel) -> str | None:
    """Send the run's best model to the disks that lack it. Return this rank's error, if any. A collective.

    The run's best model is the first machine's, unless another machine holds one with a lower loss, from an evaluation
    that the first machine has missed.
    """
    path = best_model.path
    own = _identify(best_model, path)
    versions = {rank: _Version(*version) for rank, version in enumerate(world.all_gather(own)) if version}
    if not versions:
        return None

    source = min(versions, key=lambda rank: versions[rank].val_loss)
    best = versions[source]
    lacks_it = world.is_writer and own != best
    hosts = world.all_gather(socket.gethostname() if lacks_it else None)
    receivers = [rank for rank, host in enumerate(hosts) if host is not None]
    if not receivers:
        return None

    # Each receiver gets the file from the source, or from a receiver that has it by then.
    involved = [source, *receivers]
    plan = plan_transfers(range(len(involved)), holders=[0], relays=range(len(involved)))
    hops = [Hop(involved[hop.source], involved[hop.destination]) for hop in plan]

    content = bytearray(path.read_bytes()) if world.rank == source else bytearray()
    n_bytes = world.all_gather(len(content))[source]
    if lacks_it:
        content = bytearray(n_bytes)

    names = " and ".join(filter(None, hosts))
    report_progress = log_transfer(f"the run's best model to {names}", n_bytes)
    message = torch.frombuffer(content or bytearray(1), dtype=torch.uint8)
    for start in range(0, n_bytes, PIECE_BYTES):
        send_along_(hops, message[start : start + PIECE_BYTES], world)
        report_progress(start + PIECE_BYTES)

    if not lacks_it:
        return None
    return _save(content, path, best_model, score=Score(best.step, best.val_loss))


def _identify(best_model: BestModel, path: Path) -> _Version | None:
    """Return the version of this rank's file, or None if it has no sound one."""
    score = best_model.score
    if score is None:
        return None
    try:
        return _Version(score.val_loss, score.step, checksum(read_best_model(path)["model"].values()))
    except Exception:  # It has been removed or damaged since, so this disk gets another's.
        best_model.score = None
        return None


def _save(content: bytearray, path: Path, best_model: BestModel, *, score: Score) -> str | None:
    try:
        with new_file(path) as file:
            file.write(content)
    except OSError as error:
        return (
            f"The run's best model, of step {score.step}, was not saved to {path}: {first_line(error)}. Make room for "
            f"{len(content) / 1e6:,.0f} MB, and then repeat this machine's command and the first machine's"
        )

    best_model.score = score
    return None
