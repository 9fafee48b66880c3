"""Workers that each see a single GPU, which may be their own or the same one.

Many centers put a wrapper before each worker that shows it only its own GPU. A worker cannot tell that from a node with
too few GPUs, and the GPU's number does not help, since it may be 0 for all. So each takes the GPU that it sees, and the
ranks compare their hosts and their GPUs' UUIDs when they connect.
"""

import os
from dataclasses import replace

import torch

from decent.ranks.cuda_driver import VISIBILITY_VARIABLES
from decent.ranks.launch import machine_name
from decent.ranks.world import World


def take_single_gpu(world: World) -> World:
    """Return the World in which this worker uses the only GPU that it sees, if a wrapper may have selected it."""
    wants_gpu = world.device_choice in ("auto", "cuda") and world.n_gpus > 0
    if not wants_gpu or world.world_size == 1 or torch.cuda.device_count() != 1:
        return world

    is_selected = any(os.environ.get(name) for name in VISIBILITY_VARIABLES)
    if world.local_world_size > 1 and not is_selected:  # The node has one GPU for several workers.
        return world

    gpu = torch.device("cuda", 0)
    world = replace(world, device=gpu, n_gpus=world.local_world_size, workers_per_gpu=1)
    if os.environ.get("LOCAL_WORLD_SIZE") == "1":  # The launcher makes this worker a node of its own.
        return world

    host = os.environ.get("NCCL_HOSTID") or machine_name()  # NCCL tells hosts apart in the same way.
    return replace(world, gpu_id=f"{host}/{torch.cuda.get_device_properties(gpu).uuid}")


def count_single_gpus(world: World, *, may_share: bool) -> World:
    """Return the World in which a node counts the GPUs that its workers have taken. A collective.

    Raises a ValueError if several have taken the same one, and may not share it.
    """
    per_rank = world.all_gather((world.gpu_id, world.local_rank))
    if not world.gpu_id:
        return world

    host = world.gpu_id.rpartition("/")[0]
    on_host = [(gpu_id, local_rank) for gpu_id, local_rank in per_rank if gpu_id.rpartition("/")[0] == host]
    n_gpus = len({gpu_id for gpu_id, _ in on_host})

    # Workers that were started as separate nodes need no NCCL between them with the host transport.
    are_separate_nodes = world.transport == "host" and not any(local_rank for _, local_rank in on_host)
    if not may_share and not are_separate_nodes:
        replace(world, n_gpus=n_gpus, local_world_size=len(on_host)).require_gpus()
    return replace(world, n_gpus=world.local_world_size)
