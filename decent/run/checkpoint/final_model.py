"""Giving every machine the run's best model, when a `decent join` run has finished.

The files differ if a machine has missed evaluations, or if the best evaluation scored each worker's own replica.
"""

import socket
from pathlib import Path

import torch
from loguru import logger

from decent.errors import first_line
from decent.files.atomic import new_file
from decent.ranks.collectives import PIECE_BYTES, Hop, checksum, plan_transfers, send_along_
from decent.ranks.transfer_log import log_transfer
from decent.ranks.world import World
from decent.run.checkpoint.best_model import FILE_NAME, BestModel, Score, read_best_model


def share_best_model(world: World, best_model: BestModel, run_dir: Path) -> bool:
    """Send the run's best model to the disks that lack it. Return False if this rank could not save it. A collective.

    That is the first machine's, unless another has a lower loss, from an evaluation that the first one has missed.
    """
    path = run_dir / FILE_NAME
    per_rank = world.all_gather((_describe(best_model, path), world.is_writer, socket.gethostname()))
    files = {rank: file for rank, (file, _, _) in enumerate(per_rank) if file is not None}
    if not files:
        return True

    source = min(files, key=lambda rank: Score(*files[rank][0]).val_loss)
    writers = [rank for rank, (_, is_writer, _) in enumerate(per_rank) if is_writer]
    receivers = [rank for rank in writers if files.get(rank) != files[source]]
    if not receivers:
        return True

    # Each receiver gets the file from the source, or from a receiver that has it by then.
    involved = [source, *receivers]
    plan = plan_transfers(range(len(involved)), holders=[0], relays=range(len(involved)))
    hops = [Hop(involved[hop.source], involved[hop.destination]) for hop in plan]

    content = bytearray(path.read_bytes()) if world.rank == source else bytearray()
    n_bytes = world.all_gather(len(content))[source]
    if world.rank in receivers:
        content = bytearray(n_bytes)

    hosts = " and ".join(per_rank[rank][2] for rank in receivers)
    report_progress = log_transfer(f"the run's best model to {hosts}", n_bytes)
    message = torch.frombuffer(content or bytearray(1), dtype=torch.uint8)
    for start in range(0, n_bytes, PIECE_BYTES):
        send_along_(hops, message[start : start + PIECE_BYTES], world)
        report_progress(start + PIECE_BYTES)

    if world.rank not in receivers:
        return True
    return _save(content, path, best_model, score=Score(*files[source][0]))


def _describe(best_model: BestModel, path: Path) -> tuple[tuple[int, float], int] | None:
    """Return the score of this rank's file and the checksum of its weights, or None if it has no sound file."""
    if best_model.score is None:
        return None
    try:
        step, val_loss = best_model.score
        return (step, val_loss), checksum(read_best_model(path)["model"].values())
    except Exception:  # It has been removed or damaged since, so this disk gets another's.
        best_model.score = None
        return None


def _save(content: bytearray, path: Path, best_model: BestModel, *, score: Score) -> bool:
    try:
        with new_file(path) as file:
            file.write(content)
    except OSError as error:
        logger.error(
            f"The run's best model, of step {score.step}, was not saved to {path}: {first_line(error)}. Make room for "
            f"{len(content) / 1e6:,.0f} MB, and then repeat this machine's command and the first machine's"
        )
        return False

    best_model.score = score
    return True
