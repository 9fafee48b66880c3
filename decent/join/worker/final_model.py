"""Giving every machine the run's best model, when a `decent join` run has finished.

The files differ if a machine has missed evaluations, or if the best evaluation scored each worker's own replica.

A file of torch.save is a pickle, so it is not copied. Its contents are sent as data, and each receiver writes its own.
"""

from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import torch

from decent.errors import first_line
from decent.files.atomic import new_file
from decent.ranks.collectives import Hop, checksum, plan_transfers
from decent.ranks.launch import machine_name
from decent.ranks.world import World
from decent.run.checkpoint.space import tensor_bytes
from decent.run.checkpoint.storage import list_tensors, map_tensors
from decent.run.weights.best_model import BestModel, BestModelFile, Score, read_best_model
from decent.run.weights.sending import send_tensors

_TOKENIZERS = "tokenizer*.json"  # the files that a best model includes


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
    hosts = world.all_gather(machine_name() if lacks_it else None)
    receivers = [rank for rank, host in enumerate(hosts) if host is not None]
    if not receivers:
        return None

    # Each receiver gets the model from the source, or from a receiver that has it by then.
    involved = [source, *receivers]
    plan = plan_transfers(range(len(involved)), holders=[0], relays=range(len(involved)))
    hops = [Hop(involved[hop.source], involved[hop.destination]) for hop in plan]

    contents = read_best_model(path) if world.rank == source else None
    skeleton = world.broadcast(map_tensors(lambda tensor: tensor.to("meta"), contents), source)
    assert skeleton is not None
    what = f"the run's best model to {' and '.join(filter(None, hosts))}"
    received = send_tensors(world, list_tensors(skeleton), list_tensors(contents), hops=hops, what=what)
    if not lacks_it:
        return None

    contents = map_tensors(lambda _: next(received), skeleton)
    return _save(contents, path, best_model, score=Score(best.step, best.val_loss))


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


def _save(best: BestModelFile, path: Path, best_model: BestModel, *, score: Score) -> str | None:
    # The name of a tokenizer file decides how it is read later, and nanoGPT's meta.pkl is a pickle.
    if "tokenizer" in best:
        best["tokenizer"] = {name: data for name, data in best["tokenizer"].items() if fnmatch(name, _TOKENIZERS)}

    try:
        with new_file(path) as file:
            torch.save(best, file)
    except OSError as error:
        return (
            f"The run's best model, of step {score.step}, was not saved to {path}: {first_line(error)}. Make room for "
            f"{tensor_bytes(best) / 1e6:,.0f} MB, and then repeat this machine's command and the first machine's"
        )

    best_model.score = score
    return None
