"""The rendezvous store: hosting one, and exchanging small values through it before there is a process group."""

import json
import socket
from collections.abc import Callable, Iterable
from concurrent import futures
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch.distributed as dist

from decent.errors import PeerError, first_line
from decent.ranks.waiting import fulfill, start_daemon

AskAll = Callable[[str, Any], list[Any]]  # `ask_all` with its first three arguments bound

GRACE_S: float = 10  # after torch's own timeout, whose error says more


def ask_all(store: dist.Store, rank: int, world_size: int, name: str, value: object) -> list[Any]:
    """Return every rank's value, which must be JSON data. A collective; each name can be used once."""
    exchange = partial(_exchange, store, rank=rank, world_size=world_size, name=name, value=value)
    timeout: timedelta = store.timeout  # pyright: ignore[reportAttributeAccessIssue]
    try:
        return call_store(exchange, limit_s=timeout.total_seconds() + GRACE_S)
    except TimeoutError as error:
        raise PeerError(f"at startup: {error}") from None


def call_store[T](call: Callable[[], T], *, limit_s: float) -> T:
    """Return the result of a call that needs the store's answer, or raise a TimeoutError.

    If the store's process is frozen, torch waits forever: at its timeout it asks the store to cancel, and waits again.
    """
    future: futures.Future[T] = futures.Future()
    start_daemon(partial(fulfill, future, call), name="store")
    if not futures.wait([future], limit_s).done:
        raise TimeoutError(f"the rendezvous store on the node of rank 0 has not answered for {limit_s:g} s")
    return future.result()


def _exchange(store: dist.Store, *, rank: int, world_size: int, name: str, value: object) -> list[Any]:
    keys = [f"{name}/{peer}" for peer in range(world_size)]
    try:
        store.set(keys[rank], json.dumps(value))
        return [json.loads(answer) for answer in store.multi_get(keys)]
    except dist.DistError as error:
        problem = "lost the rendezvous store on the node of rank 0"
        missing = []
        with suppress(dist.DistError):
            missing = [peer for peer, key in enumerate(keys) if not store.check([key])]
            problem = f"timed out waiting for {name_ranks(missing)}"
        raise PeerError(f"at startup: {problem}: {first_line(error)}").without_answer_from(missing) from error


def host_store(address: str, port: int, timeout: timedelta) -> dist.TCPStore:
    """Return a new store that listens on one address only. Left to itself, torch would listen on all interfaces."""
    listener = socket.create_server((address, port), backlog=4096)
    port = listener.getsockname()[1]
    return dist.TCPStore(
        address, port, is_master=True, timeout=timeout, wait_for_workers=False, master_listen_fd=listener.detach()
    )


def name_ranks(ranks: Iterable[int]) -> str:
    """Return "rank 3" or "ranks 3, 5"."""
    numbers = [str(rank) for rank in sorted(ranks)]
    noun = "rank" if len(numbers) == 1 else "ranks"
    return f"{noun} {', '.join(numbers)}"
