"""The first message between the ranks, from which they learn whether and how they can talk to each other.

It goes through the rendezvous store. Ranks that opened different kinds of process group would wait forever instead.
"""

import os
import socket
import sys
from collections.abc import Sequence
from typing import NamedTuple

import torch

from decent.errors import DriverError, SetupError
from decent.ranks.driver import explain_old_driver, explain_old_gpu
from decent.ranks.launch import Launch, Transport
from decent.ranks.store import AskAll

PROTOCOL = 3  # Raise it whenever ranks of the previous version could not connect to this one.

MIXED_NODES_ADVICE = (
    "to train on different kinds of device, set train.transport=host and train.shares=auto on all nodes"
)


class Greeting(NamedTuple):
    """A rank's account of itself. Earlier versions sent fewer fields, so new ones go last and have a default."""

    device_type: str
    driver_problem: str = ""
    why_on_cpu: str = ""
    protocol: int = 1
    transport: Transport = "nccl"  # the one that this rank asks for
    has_amd_gpu: bool = False  # torch calls it "cuda" too, but its RCCL cannot talk to NCCL.
    is_macos: bool = False
    local_world_size: int = 1


class Agreement(NamedTuple):
    transport: Transport  # the same on all ranks
    node_ranks: range  # the ranks on this node


def greet(world: Launch, ask_all_ranks: AskAll) -> Agreement:
    """Return how the ranks will communicate, or raise an error on all if they cannot. A collective."""
    local = _introduce(world)
    greetings = [Greeting(*fields[: len(local)]) for fields in ask_all_ranks("device", local)]

    require_compatible(greetings)
    transport = choose_transport(greetings, has_other_nodes=world.has_other_nodes)
    return Agreement(transport, find_node(greetings, world.rank))


def require_compatible(greetings: Sequence[Greeting]) -> None:
    """Raise an error if no transport could connect these ranks, or if one cannot use its GPU."""
    for rank, greeting in enumerate(greetings):
        if greeting.protocol != PROTOCOL:
            raise SetupError(f"rank {rank} runs another version of this program: install the same one on all nodes")
        if greeting.driver_problem:
            raise DriverError(greeting.driver_problem)

    on_macos = [rank for rank, greeting in enumerate(greetings) if greeting.is_macos]
    if 0 < len(on_macos) < len(greetings):
        raise SetupError(
            f"rank {on_macos[0]} runs on macOS, where gloo cannot connect to Linux: "
            "use machines with one operating system"
        )


def choose_transport(greetings: Sequence[Greeting], *, has_other_nodes: bool) -> Transport:
    """Return the transport for these ranks. Raises a SetupError if all ask for NCCL, but it cannot connect them.

    One rank's request for "host" decides, because it connects any ranks. They can then compare their settings.
    """
    on_cpu = [greeting for greeting in greetings if greeting.device_type != "cuda"]
    has_both_vendors = len({greeting.has_amd_gpu for greeting in greetings}) > 1
    nccl_connects_all = not on_cpu and not has_both_vendors

    if any(greeting.transport == "host" for greeting in greetings):
        return "nccl" if nccl_connects_all and not has_other_nodes else "host"

    if 0 < len(on_cpu) < len(greetings):
        raise SetupError(f"{on_cpu[0].why_on_cpu}; {MIXED_NODES_ADVICE}")
    if has_both_vendors:
        raise SetupError(f"NCCL cannot connect NVIDIA's GPUs with AMD's; {MIXED_NODES_ADVICE}")
    return "nccl"


def find_node(greetings: Sequence[Greeting], rank: int) -> range:
    """Return the ranks on the node of this one. Its local rank cannot tell: with --virtual-local-rank, all are 0."""
    node = range(0)
    while rank not in node:
        node = range(node.stop, node.stop + greetings[node.stop].local_world_size)
    return node


def _introduce(world: Launch) -> Greeting:
    driver_problem = ""
    if world.device_choice in ("auto", "cuda"):
        driver_problem = explain_old_driver(os.environ.get("CUDA_VISIBLE_DEVICES")) or explain_old_gpu(world.device)

    why_on_cpu = "has no GPU for its workers, but other nodes do: check nvidia-smi there"
    if world.device_choice == "cpu":
        why_on_cpu = 'has train.device = "cpu", but other nodes use GPUs'
    try:
        world.require_gpus()
    except ValueError as error:
        why_on_cpu = f"starts {error}"

    return Greeting(
        device_type=world.device.type,
        driver_problem=driver_problem,
        why_on_cpu=f"{socket.gethostname()} {why_on_cpu}",
        protocol=PROTOCOL,
        transport=world.transport,
        has_amd_gpu=world.device.type == "cuda" and torch.version.hip is not None,
        is_macos=sys.platform == "darwin",
        local_world_size=world.local_world_size,
    )
