"""Starts the workers of benchmarks and studies as child processes, with the environment that torchrun would set.

`decent launch` would start a new Python for each worker, and importing torch takes longer than many of these runs.
"""

import os
import runpy
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from multiprocessing.connection import wait
from multiprocessing.context import ForkContext, ForkServerContext, SpawnContext
from multiprocessing.process import BaseProcess
from typing import NamedTuple

Context = ForkContext | ForkServerContext | SpawnContext

STORE_TIMEOUT = timedelta(minutes=5)


class Layout(NamedTuple):
    """The shape of a run, and the address of the store that its launcher hosts."""

    world_size: int
    workers_per_node: int
    store_host: str
    store_port: int


@contextmanager
def local_workers(
    function: Callable[[], object], context: Context, *, n: int, per_node: int
) -> Generator[list[BaseProcess]]:
    """Run a function in all n workers during the block. They listen on loopback only, also as several nodes."""
    # These import torch, which the commands do not need for --help.
    from decent.ranks.networking.network import LOOPBACK_ADDRESS, LOOPBACK_SETTINGS
    from decent.ranks.networking.store import host_store

    store = host_store(LOOPBACK_ADDRESS, 0, STORE_TIMEOUT)
    layout = Layout(n, per_node, LOOPBACK_ADDRESS, store.port)
    with workers_of(layout, range(n), function, context, env=LOOPBACK_SETTINGS) as workers:
        yield workers


@contextmanager
def workers_of(
    layout: Layout,
    ranks: range,
    function: Callable[[], object],
    context: Context,
    *,
    env: dict[str, str] | None = None,
) -> Generator[list[BaseProcess]]:
    """Run a function in one process per rank. Those that are still running at the end of the block are killed."""
    workers: list[BaseProcess] = []
    try:
        for rank in ranks:
            worker = context.Process(target=_run_worker, args=(function, _environment(layout, rank) | (env or {})))
            worker.start()
            workers.append(worker)
        yield workers
    finally:
        for worker in workers:
            worker.kill()
            worker.join()


def wait_for_workers(workers: Sequence[BaseProcess], *, interrupt_fd: int | None = None) -> int | None:
    """Return 0 when all workers have succeeded, or the exit code of the first one that fails.

    Returns None as soon as `interrupt_fd` can be read.
    """
    running = {worker.sentinel: worker for worker in workers}
    interrupts = [] if interrupt_fd is None else [interrupt_fd]

    while running:
        ready = wait([*interrupts, *running])
        if interrupt_fd in ready:
            return None

        for sentinel in running.keys() & ready:
            worker = running.pop(sentinel)
            worker.join()
            if worker.exitcode:
                return worker.exitcode
    return 0


def run_module(module: str, arguments: Sequence[str]) -> None:
    """Run `python -m module arguments...` in this process."""
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _environment(layout: Layout, rank: int) -> dict[str, str]:
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(layout.world_size),
        "LOCAL_RANK": str(rank % layout.workers_per_node),
        "LOCAL_WORLD_SIZE": str(layout.workers_per_node),
        "MASTER_ADDR": layout.store_host,
        "MASTER_PORT": str(layout.store_port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_RESTART_COUNT": "0",
    }


def _run_worker(function: Callable[[], object], env: dict[str, str]) -> None:
    os.environ.update(env)
    function()
