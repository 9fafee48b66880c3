"""Supplying the entries of format.Metadata that older versions did not write into a checkpoint's index."""

import json
import re
from collections.abc import Sequence
from typing import cast

from decent.run.checkpoint.format import CheckpointIndex, Metadata, WorkerState


def upgrade_about(stored: Metadata, *, step: int, checkpoint_id: str) -> Metadata:
    """Return an index's metadata in today's format.

    Checkpoints from before version 0.2 may lack their layout. Those from before version 0.5 name no run, and record
    starts only under `decent join`. One that records no starts is the first that its descendants know of.
    Up to version 0.18, the seed is only a part of the data's order, and before version 0.2 it may be unknown.
    """
    defaults: Metadata = {
        "island_size": 1,
        "shares": "equal",
        "replicas_are_equal": stored.get("backend") == "pytorchddp",
        "run": "",
        "joined": "ancestry" in stored or "lineage" in stored,
    }
    if "data_position" in stored and (seed := re.search(r"seed (\d+), context \d+$", stored["data_position"]["order"])):
        defaults["seed"] = int(seed[1])

    starts = stored.get("ancestry") or {**stored.get("lineage", {}), checkpoint_id[:12]: step}
    return cast(Metadata, {**defaults, **stored, "ancestry": starts})


def recover_weights(saved: CheckpointIndex, any_state: WorkerState) -> Sequence[float]:
    """Return the ranks' weights for an index that has none, or nothing if they are equal.

    Checkpoints from before version 0.3 need this if their batch sizes differ. Only the states have measured ones.
    """
    configured = saved.about["shares"]
    shares = json.loads(configured) if configured.startswith("[") else any_state.get("own", {}).get("shares", ())
    if len(set(shares)) <= 1 or len(saved.workers) % len(shares):
        return ()

    ranks_per_share = len(saved.workers) // len(shares)  # A list may have one number per node.
    return [share for share in shares for _ in range(ranks_per_share)]
