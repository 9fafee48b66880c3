"""Ranks that hang, fall silent, or send other messages than the program would."""

import os
import socket
import uuid
from pathlib import Path
from types import SimpleNamespace

from decent.ranks import world
from decent.ranks.detection.keepalive import Closed, Links
from decent.ranks.detection.liveness import Liveness
from tests.support.faults.processes import set_attribute
from tests.support.injection import arm, current_rank, inject, replacing
from tests.support.launcher import wait_until

# After a failure, a rank that has not reported within 1 s counts as hanging.
SHORT_LIVENESS_TIMEOUT = inject(set_attribute, Liveness, "TIMEOUT_S", 1)


def hang_at_call(n, owner, name, *, rank):
    """Return an injection with which one rank hangs before a call, until all others have given up."""
    hang = inject(_outlast_the_others).at_call(n, owner, name).on_rank(rank)
    return SHORT_LIVENESS_TIMEOUT + inject(_report_exit) + hang


def _report_exit():
    @replacing(os, "_exit")
    def report_exit(original, code):
        Path(f"exited{os.getpid()}").touch()
        original(code)


def _outlast_the_others():
    n_others = int(os.environ["WORLD_SIZE"]) - 1
    wait_until(lambda: len(list(Path().glob("exited*"))) >= n_others)
    os._exit(0)


def hear_nothing_from(rank):
    """Make the link to a rank time out here, while the other ranks' links still wait for their own limit."""

    @replacing(Links, "events")
    def events(*_):
        return iter([Closed(rank, was_silent=True)])


def name_hosts():
    """Give every rank a host name of its own."""
    socket.gethostname = lambda: f"host{current_rank()}"


def name_nodes():
    """Give the ranks of every simulated node one host name: node0, node1 and so on."""
    node = current_rank() // int(os.environ["LOCAL_WORLD_SIZE"])
    socket.gethostname = lambda: f"node{node}"


def send_in_place_of(text, replacement):
    """Replace a text in all that this rank sends through its World."""
    strike = arm("found its text")

    @replacing(world, "encode")
    def encode(original, value):
        message = original(value)
        if text.encode() in message:
            strike()
        return message.replace(text.encode(), replacement.encode())


def choose_random_names(name):
    """Make this rank propose a name of its choice where the ranks agree on a random one."""

    @replacing(uuid, "uuid4")
    def uuid4(_):
        return SimpleNamespace(hex=name)
