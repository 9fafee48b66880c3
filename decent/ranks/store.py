"""Exchanging small values through the rendezvous store, before there is a process group."""

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import torch.distributed as dist

from decent.errors import PeerError, first_line

AskAll = Callable[[str, Any], list[Any]]  # `ask_all` with its first three arguments bound


def ask_all(store: dist.Store, rank: int, world_size: int, name: str, value: object) -> list[Any]:
    """Return every rank's value, which must be JSON data. A collective; each name can be used once."""
    keys = [f"{name}/{peer}" for peer in range(world_size)]
    try:
        store.set(keys[rank], json.dumps(value))
        return [json.loads(answer) for answer in store.multi_get(keys)]
    except dist.DistError as error:
        problem = "lost the rendezvous store on the node of rank 0"
        with suppress(dist.DistError):
            missing = [peer for peer, key in enumerate(keys) if not store.check([key])]
            problem = f"timed out waiting for {name_ranks(missing)}"
        raise PeerError(f"at startup: {problem}: {first_line(error)}") from error


def name_ranks(ranks: Iterable[int]) -> str:
    """Return "rank 3" or "ranks 3, 5"."""
    numbers = [str(rank) for rank in sorted(ranks)]
    noun = "rank" if len(numbers) == 1 else "ranks"
    return f"{noun} {', '.join(numbers)}"
