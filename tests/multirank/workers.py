"""Runs a function in n real workers, with gloo on CPUs or NCCL on GPUs, and collects the results.

This file is also the script that each worker runs. Workers fork from the launcher's server, so eight take a second.
"""

import os
import pickle
import socket
import sys
from contextlib import suppress
from pathlib import Path

import torch.distributed as dist

from decent import World
from decent.ranks.networking.sockets import open_sockets


def run_workers(launcher, n, function, *args, local_world_size=None, env=None, timeout_s=90):
    """Call function(*args) in n processes that form a process group, and return the results by rank.

    The function, its arguments and its results must be picklable. `env` is added to the workers' environment.
    """
    call_file = launcher.place() / "call"
    call_file.write_bytes(pickle.dumps((function, args)))

    nodes = n // (local_world_size or n)
    launcher.run(str(call_file), n=n, nodes=nodes, env=env, train_py=Path(__file__), timeout_s=timeout_s, code=0)

    return [pickle.loads(_result_file(call_file, rank).read_bytes()) for rank in range(n)]


def _result_file(call_file, rank):
    return call_file.with_name(f"result{rank}")


def in_workers(n, local_world_size=None):
    """Decorate a test without arguments so that it runs in n workers. It passes if it passes in all of them."""

    def decorate(body):
        def test(launcher):
            run_workers(launcher, n, body, local_world_size=local_world_size)

        # The wrapper takes over the body's name in its module, so tell pickle where to find the body.
        test.body = body
        body.__qualname__ = f"{body.__name__}.body"
        return test

    return decorate


def bytes_received():
    """Return the number of bytes that this process's open TCP connections have received."""
    total = 0
    for fd in open_sockets():
        with socket.socket(fileno=os.dup(fd)) as connection, suppress(OSError):  # The socket may not be TCP.
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
            total += int.from_bytes(info[128:], sys.byteorder)  # tcpi_bytes_received
    return total


def main():
    call_file = Path(sys.argv[-1])
    world = World.from_env()
    function, args = pickle.loads(call_file.read_bytes())

    with world.connected():
        result = function(*args)
        _result_file(call_file, world.rank).write_bytes(pickle.dumps(result))

        # No rank may exit while others still communicate with it.
        dist.barrier()


if __name__ == "__main__":
    main()
