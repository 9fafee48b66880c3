"""The input and output of a block: one short timed run of a variant in `netlab.py compare`.

This module does not import torch, so that `netlab.py --help` answers at once.
"""

from typing import NamedTuple


class BlockSettings(NamedTuple):
    """The input of a block, besides the configuration of train.py."""

    variant: str
    steps: int  # minimum number of timed steps
    round: int  # how many blocks of this variant came before
    sequence_ms: float  # forward and backward time per sequence
    slowness: list[float]  # factor on that time for each node, or one for all nodes
    straggler: float  # additional factor for one random worker per step
    result_path: str  # where rank 0 writes the BlockResult, as JSON
    settling_steps: int = 0  # untimed steps after the warm-up
    bucket_mb: float | None = None  # of DDP and decent-dp; None keeps their defaults


class BlockResult(NamedTuple):
    """The output of a block. Times and traffic are means over the workers."""

    step_ms: float
    update_ms: float  # time of optimizer.step()
    sent_mb: float  # per step, through a node's NIC
    startup_mb: float  # before the first step, through a node's NIC
    gossip_every: int | None  # with "auto", the value at the end; None for other backends than gossip
    cpu_ms: float = 0.0  # CPU time per step, as the sum over all workers
    n_buckets: int | None = None  # of DDP and decent-dp


def has_word(variant: str, word: str) -> bool:
    """Return whether a variant's name contains a word, with any number: exp_moments8 has "exp" and "moments"."""
    return any(part.rstrip("0123456789") == word for part in variant.split("_"))
