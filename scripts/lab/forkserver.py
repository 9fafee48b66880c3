"""Launches the workers of many short runs in a lab without importing torch again for each run.

Importing torch takes longer than a block of `netlab.py compare`. So each node runs one server that imports it once
and forks the workers of every run, with the environment variables that torchrun would set.

    netlab.py  --- a Job, as a line of JSON --->  server on each node  --- fork --->  workers
               <-- 0, or a worker's exit code --
"""

import gc
import json
import multiprocessing
import os
import runpy
import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from importlib import import_module
from multiprocessing.process import BaseProcess
from pathlib import Path
from select import select
from subprocess import PIPE, Popen
from typing import NamedTuple

from scripts.lab.network import Lab, node_environment

ROOT = Path(__file__).resolve().parents[2]
STORE_HOST = "node0"
FIRST_STORE_PORT = 29400
PRELOADED_MODULES = ("train", "torch._dynamo")  # Every optimizer imports torch._dynamo in its first step.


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
def start_fork_servers(lab: Lab, workers_per_node: int) -> Generator[ForkServers]:
    """Keep a server running on every node of a lab. The workers' output goes to stderr."""
    servers = []
    for node in lab.nodes:
        command = lab.command(sys.executable, "-m", "scripts.lab.forkserver", node=node, cwd=ROOT)
        server = Popen(command, env=node_environment(), stdin=PIPE, stdout=PIPE, text=True, start_new_session=True)
        servers.append(server)

    try:
        yield ForkServers(servers, workers_per_node)
    finally:
        for server in servers:
            server.communicate()  # This closes the server's stdin, which ends it and its workers.


def serve() -> None:
    """Run the jobs that arrive on stdin, and reply to each on stdout."""
    from torch.distributed import TCPStore  # The client side of this module does not need torch.

    for module in PRELOADED_MODULES:
        import_module(module)
    gc.freeze()  # Otherwise the first garbage collection in each worker copies all imported objects.

    fork = multiprocessing.get_context("fork")
    for line in sys.stdin:
        job = Job(*json.loads(line))

        # As under torchrun, the store outlives the workers of all nodes: it stays until the next job arrives. It runs
        # a thread, so the old store is closed before the fork and the new one is opened after it.
        _store = None
        workers = [fork.Process(target=_run_worker, args=(job, i)) for i in range(job.workers_per_node)]
        for worker in workers:
            worker.start()
        if job.node_rank == 0:
            _store = TCPStore(STORE_HOST, job.store_port, is_master=True, wait_for_workers=False)

        exit_code = _wait_for(workers)
        for worker in workers:
            worker.kill()
        print(exit_code, flush=True)


def _wait_for(workers: Sequence[BaseProcess]) -> int:
    """Return 0 when all workers have succeeded, or the exit code of the first one that fails."""
    running = {worker.sentinel: worker for worker in workers}
    while running:
        ready, _, _ = select([sys.stdin.fileno(), *running], [], [])
        if sys.stdin.fileno() in ready:
            return 1  # No job arrives during another one, so the client has closed the pipe.

        for sentinel in ready:
            worker = running.pop(sentinel)
            worker.join()
            if worker.exitcode:
                return worker.exitcode
    return 0


def _run_worker(job: Job, local_rank: int) -> None:
    """Run the job's module in a forked process, with the environment that torchrun would set."""
    os.environ.update(
        RANK=str(job.node_rank * job.workers_per_node + local_rank),
        WORLD_SIZE=str(job.n_nodes * job.workers_per_node),
        LOCAL_RANK=str(local_rank),
        LOCAL_WORLD_SIZE=str(job.workers_per_node),
        MASTER_ADDR=STORE_HOST,
        MASTER_PORT=str(job.store_port),
        TORCHELASTIC_USE_AGENT_STORE="True",
        TORCHELASTIC_RESTART_COUNT="0",
    )
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # The server's stdout is reserved for its replies.
    sys.argv[1:] = job.arguments
    runpy.run_module(job.module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    serve()
