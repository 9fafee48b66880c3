"""Several workers on one GPU, so that a few GPUs can run an experiment that has many workers.

The workers stay ordinary processes, between which the driver divides the GPU's time. NCCL refuses two ranks on one GPU,
so they communicate through host memory. Nothing divides the GPU's memory, so each worker limits its own allocator.
"""

import math
from collections import Counter
from dataclasses import replace

from decent.ranks.launch import machine_name
from decent.ranks.world import World
from decent.run import Config
from decent.run.hardware import memory
from decent.run.hardware.device import OUTSIDE_ALLOCATOR_BYTES, free_gpu_bytes, limit_allocator


def divide_gpus(world: World, cfg: Config) -> World:
    """Give each worker its part of a shared GPU's memory, and return the World that knows of all. A collective.

    Raises a ValueError if that part is too small for a worker.
    """
    world = _count_gpus(world)
    if not world.has_shared_gpus:
        return world

    # Read what is free once all workers have a CUDA context. None allocates before the next collective.
    world.synchronize()
    world.barrier()
    if world.workers_per_gpu > 1:
        free_bytes = free_gpu_bytes(world.device)
        _require_room(cfg, world, free_bytes)
        limit_allocator(world.device, free_bytes / world.workers_per_gpu)
    return world


def _count_gpus(world: World) -> World:
    """Return the World with the number of devices, and the most workers on any of this node's. A collective."""
    nodes = world.find_nodes()
    node = nodes[world.rank]

    if world.device.type == "cuda":
        device = world.gpu_id or f"GPU {world.device.index} of node {node} on {machine_name()}"
    else:
        device = f"CPU of rank {world.rank}"
    devices = world.all_gather(device)

    n_workers = Counter(devices)
    workers_per_gpu = max(n_workers[devices[rank]] for rank in range(world.world_size) if nodes[rank] == node)
    return replace(world, workers_per_gpu=workers_per_gpu, n_devices=len(n_workers))


def _require_room(cfg: Config, world: World, free_bytes: int) -> None:
    """Raise a ValueError unless all workers of this GPU fit into its free memory, with one sequence each."""
    tensor_bytes = memory.shared_worker_bytes(cfg, world.world_size, world.local_world_size)
    worker_bytes = tensor_bytes + OUTSIDE_ALLOCATOR_BYTES
    n_fitting = int(free_bytes / worker_bytes)
    if n_fitting >= world.workers_per_gpu:
        return

    remedy = "choose a smaller model, or end other programs on the GPU"
    if n_fitting:
        n_gpus = math.ceil(world.local_world_size / n_fitting)
        remedy = f"it has room for {n_fitting}, so {world.local_world_size} workers need {n_gpus} such GPUs"
    raise ValueError(
        f"train.share_gpus puts {world.workers_per_gpu} workers on a GPU with {free_bytes / 1e9:.1f} GB free, "
        f"but each needs about {worker_bytes / 1e9:.1f} GB: {remedy}"
    )
