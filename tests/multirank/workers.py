"""Runs a function in n real workers, with gloo or on GPUs with NCCL, and returns what each returned.

This file is also the program of each worker, which forks from the launcher's server: a run of eight takes a second.
"""

import os
import pickle
import socket
import sys
from contextlib import suppress
from pathlib import Path

import torch.distributed as dist

from decent import World
from decent.ranks.sockets import open_sockets


def run_workers(launcher, n, function, *args, local_world_size=None, env=None):
    """Return [function(*args) of rank 0, 1, ...], each called in a process of its own with a process group.

    `function` is found by its name in its module; arguments and results are pickled. env is added to the environment.
    """
    call, nodes = launcher.place() / "call", n // (local_world_size or n)
    call.write_bytes(pickle.dumps((function, args)))
    options = {"env": env, "train_py": Path(__file__), "timeout_s": 90, "code": 0}
    launcher.run(str(call), n=n, nodes=nodes, **options)
    return [pickle.loads(Path(f"{call}{rank}").read_bytes()) for rank in range(n)]


def in_workers(n, local_world_size=None):
    """Let each of n workers run a test, which has no arguments. It passes if it does on all of them."""

    def decorate(body):
        def test(launcher):
            run_workers(launcher, n, body, local_world_size=local_world_size)

        test.body, body.__qualname__ = body, f"{body.__name__}.body"  # where pickle finds it
        return test

    return decorate


def bytes_received():
    """Return how many bytes have arrived at this process's TCP connections."""
    total = 0
    for fd in open_sockets():
        with socket.socket(fileno=os.dup(fd)) as connection, suppress(OSError):  # another kind
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
            total += int.from_bytes(info[128:], sys.byteorder)  # tcpi_bytes_received
    return total


if __name__ == "__main__":
    path, world = Path(sys.argv[-1]), World.from_env()
    function, args = pickle.loads(path.read_bytes())
    with world.connected():
        Path(f"{path}{world.rank}").write_bytes(pickle.dumps(function(*args)))
        dist.barrier()  # nobody leaves while others still talk to it
