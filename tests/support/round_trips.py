"""Counting how often a worker waits for the network before its first step."""

import json
from collections import Counter
from pathlib import Path

import torch.distributed as dist

from decent.ranks.connecting import rendezvous
from decent.ranks.detection import liveness
from decent.run.loop import Loop
from tests.support.injection import before_call


def count_round_trips(path):
    """Write to `path` how many round trips each kind of call has taken by the first step, as gloo carries them out."""
    counts = Counter()

    def count(owner, name, n_round_trips):
        original = getattr(owner, name)

        def counted(*args, **options):
            counts[name] += n_round_trips()
            return original(*args, **options)

        setattr(owner, name, counted)

    def ring():
        return dist.get_world_size() - 1

    count(dist, "all_to_all_single", lambda: 1)
    count(dist, "broadcast", lambda: ring().bit_length())  # a tree
    count(dist, "all_gather", ring)
    count(dist, "all_reduce", lambda: 2 * ring())
    count(dist, "barrier", ring)
    for name in ("init_process_group", "new_group"):
        count(dist, name, lambda: 4)  # two for the addresses in the store, and two to connect
    for module in (rendezvous, liveness):
        count(module, "ask_all", lambda: 2)  # one to wait for the keys, and one to read them

    @before_call(1, Loop, "next_batch")
    def write_counts(_):
        Path(path).write_text(json.dumps(counts))
