"""Launches the workers of many short runs in a lab without importing torch again for each run.

Importing torch takes longer than a block of `netlab.py compare`. So each node runs one server that imports it once
and forks the workers of every run.

    netlab.py  --- a Job, as a line of JSON --->  server on each node  --- fork --->  workers
               <-- 0, or a worker's exit code --
"""

import gc
import json
import multiprocessing
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from select import select
from subprocess import PIPE, Popen
from typing import NamedTuple, TextIO

from scripts.lab.network import Lab, node_environment
from scripts.lab.workers import STORE_TIMEOUT, Layout, run_module, wait_for_workers, workers_of

ROOT = Path(__file__).resolve().parents[2]
STORE_HOST = "node0"
FIRST_STORE_PORT = 29400
PRELOADED_MODULES = ("train", "torch._dynamo", "numpy.ma")  # Every run imports the last two lazily.


class Job(NamedTuple):
    """One node's part of `python -m module arguments...` on a cluster."""

    module: str
    arguments: list[str]
    node_rank: int
    n_nodes: int
    workers_per_node: int
    store_port: int


class ForkServers:
    """The servers on all nodes of a lab. `start_fork_servers` creates them."""

    def __init__(self, servers: list[Popen[str]], workers_per_node: int) -> None:
        self._servers = servers
        self._workers_per_node = workers_per_node
        self._store_port = FIRST_STORE_PORT

    def run(self, module: str, arguments: list[str]) -> bool:
        """Run a module on all workers and return whether all succeeded. A failure leaves the servers unusable."""
        self._store_port += 1
        replies = []
        for node_rank, server in enumerate(self._servers):
            job = Job(
                module=module,
                arguments=arguments,
                node_rank=node_rank,
                n_nodes=len(self._servers),
                workers_per_node=self._workers_per_node,
                store_port=self._store_port,
            )
            print(json.dumps(job), file=server.stdin, flush=True)
            replies.append(server.stdout)

        # Take the replies as they arrive, because the other nodes may wait for one that has failed.
        while replies:
            ready, _, _ = select(replies, [], [])
            for reply in ready:
                if reply.readline() != "0\n":
                    return False
                replies.remove(reply)
        return True


@contextmanager
def start_fork_servers(
    lab: Lab, workers_per_node: int, output: TextIO | None = None, *, env: dict[str, str] | None = None
) -> Generator[ForkServers]:
    """Keep a server running on every node of a lab.

    Args:
        output: receives the workers' output, in place of stderr.
        env: further environment variables for the workers.
    """
    env = node_environment() | (env or {})
    servers = []
    for node in lab.nodes:
        command = lab.command(sys.executable, "-m", "scripts.lab.forkserver", node=node, cwd=ROOT)
        server = Popen(command, env=env, stdin=PIPE, stdout=PIPE, stderr=output, text=True, start_new_session=True)
        servers.append(server)

    try:
        yield ForkServers(servers, workers_per_node)
    finally:
        for server in servers:
            server.communicate()  # This closes the server's stdin, which ends it and its workers.


def serve() -> None:
    """Run the jobs that arrive on stdin, and reply to each on stdout."""
    gc.disable()  # Imports create many objects and little garbage.
    from decent.ranks.networking.store import host_store  # The client side of this module does not need torch.

    for module in PRELOADED_MODULES:
        import_module(module)
    gc.freeze()  # Otherwise the first garbage collection in each worker copies all imported objects.
    gc.enable()

    fork = multiprocessing.get_context("fork")
    for line in sys.stdin:
        job = Job(*json.loads(line))
        layout = Layout(job.n_nodes * job.workers_per_node, job.workers_per_node, STORE_HOST, job.store_port)
        first_rank = job.node_rank * job.workers_per_node
        ranks = range(first_rank, first_rank + job.workers_per_node)

        # As under torchrun, the store outlives the workers of all nodes: it stays until the next job arrives. It runs
        # a thread, so the old store is closed before the fork and the new one is opened after it.
        _store = None
        with workers_of(layout, ranks, partial(_run_job, job), fork) as workers:
            if job.node_rank == 0:
                _store = host_store(STORE_HOST, job.store_port, STORE_TIMEOUT)
            exit_code = wait_for_workers(workers, interrupt_fd=sys.stdin.fileno())

        if exit_code is None:  # No job arrives during another one, so the client has closed the pipe.
            return
        print(exit_code, flush=True)


def _run_job(job: Job) -> None:
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # The server's stdout is reserved for its replies.
    run_module(job.module, job.arguments)


if __name__ == "__main__":
    serve()
    os._exit(0)  # The client waits for this exit, and Python's teardown of torch would take seconds.
