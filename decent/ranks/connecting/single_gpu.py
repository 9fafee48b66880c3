"""Workers that each see a single GPU, which may be their own or the same one.

Many centers put a wrapper before each worker that shows it only its own GPU. A worker cannot tell that from a node with
too few GPUs, and the GPU's number does not help, since it may be 0 for all. So each takes the GPU that it sees, and the
ranks compare their hosts and their GPUs' UUIDs when they connect.
"""

import os
from collections.abc import Sequence
from dataclasses import replace

import torch

from decent.ranks.connecting.cuda_driver import VISIBILITY_VARIABLES
from decent.ranks.launch import machine_name
from decent.ranks.placement import Placement, explain_too_few_gpus


def take_single_gpu[AnyPlacement: Placement](world: AnyPlacement, *, may_share: bool) -> AnyPlacement:
    """Return a copy in which this worker uses the only GPU that it sees, if a wrapper may have selected it."""
    wants_gpu = world.device_choice in ("auto", "cuda") and world.n_gpus > 0
    if not wants_gpu or world.world_size == 1 or torch.cuda.device_count() != 1:
        return world

    selection = "".join(os.environ.get(name, "") for name in VISIBILITY_VARIABLES)
    if world.local_world_size > 1 and not selection:  # The node has one GPU for several workers.
        return world

    gpu = torch.device("cuda", 0)
    world = replace(world, device=gpu, n_gpus=world.local_world_size, workers_per_gpu=1)
    if os.environ.get("LOCAL_WORLD_SIZE") == "1":  # The launcher makes this worker a node of its own.
        return world

    # With the host transport, the first workers of several launches on one machine need no NCCL between them.
    may_be_separate_node = world.transport == "host" and world.local_rank == 0
    needs_own_gpu = not may_share and not may_be_separate_node
    return replace(world, gpu_id=_identify_gpu(gpu, selection), needs_own_gpu=needs_own_gpu)


def _identify_gpu(gpu: torch.device, selection: str) -> str:
    """Return "host/name", given the values of the variables that select the GPU."""
    host = os.environ.get("NCCL_HOSTID") or machine_name()  # NCCL tells hosts apart in the same way.
    if selection.startswith("MIG-"):  # Slices of one card may report the card's properties.
        return f"{host}/{selection}"

    try:
        card = torch.cuda.get_device_properties(gpu)
    except RuntimeError, AssertionError:  # The GPU does not start. Its first use will report that.
        return f"{host}/{selection}"

    # Some of AMD's cards have a placeholder for a UUID, and differ only in their PCI addresses.
    pci_address = [getattr(card, name, None) for name in ("pci_domain_id", "pci_bus_id", "pci_device_id")]
    return f"{host}/{card.uuid} {pci_address}"


def explain_shared_gpu(gpu_id: str, all_gpu_ids: Sequence[str]) -> str:
    """Return one line of advice if several workers have taken this GPU, and "" otherwise."""
    if all_gpu_ids.count(gpu_id) == 1:
        return ""

    host, _, _ = gpu_id.partition("/")
    on_host = [other for other in all_gpu_ids if other.startswith(f"{host}/")]
    return f"{host} starts {explain_too_few_gpus(n_workers=len(on_host), n_gpus=len(set(on_host)))}"
