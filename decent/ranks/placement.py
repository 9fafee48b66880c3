"""Where a worker computes: its rank, its node and its device."""

import math
import os
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Literal, Self

import torch
import torch.distributed as dist

from decent.ranks.launch import Launcher

# "auto" means CUDA if every worker of the node gets a GPU, and otherwise the CPU. It never means Apple's MPS.
DeviceChoice = Literal["auto", "cpu", "cuda", "mps"]

# What carries tensors between the GPUs of different nodes: NCCL, or gloo by way of host memory.
Transport = Literal["nccl", "host"]

_current: Placement | None = None  # the one whose connected() block is running


@dataclass(frozen=True)
class Placement:
    """The facts about this process that need no communication. World adds the collectives."""

    rank: int
    world_size: int
    local_rank: int  # the rank among the workers of this node
    local_world_size: int
    device: torch.device  # a GPU, or the CPU
    n_gpus: int = 0  # on this node
    launcher: Launcher = field(default_factory=Launcher)

    transport: Transport = "nccl"
    silence_limit_s: float | None = None  # after which a silent node counts as lost
    device_choice: DeviceChoice = "auto"  # with_device() sets it.
    workers_per_gpu: int = 1  # the most on one GPU of this node; see with_shared_gpus()
    gpu_id: str = ""  # the host and UUID of a GPU that other workers may have taken too
    needs_own_gpu: bool = False  # whether it is an error if another worker has that gpu_id

    @classmethod
    def from_env(cls) -> Self:
        """Read torchrun's and SLURM's environment variables. A plain `python train.py` is a world of one.

        If a process group is initialized, the rank and the world size are taken from it, however it was created.
        Inside a connected() block, the device is the one that the block uses.
        """
        env = {name: value for name, value in os.environ.items() if value}
        rank = dist.get_rank() if dist.is_initialized() else int(env.get("RANK", "0"))
        world_size = dist.get_world_size() if dist.is_initialized() else int(env.get("WORLD_SIZE", "1"))
        local_rank = int(env.get("LOCAL_RANK", "0"))
        local_world_size = int(env.get("LOCAL_WORLD_SIZE", "1"))

        # Ask torch, because SLURM sets CUDA_VISIBLE_DEVICES on machines without a GPU too.
        n_gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if n_gpus == 1 and local_rank == 0 and env.get("CUDA_VISIBLE_DEVICES", "").isdigit():
            n_gpus = local_world_size  # torchrun --virtual-local-rank shows each worker only its own GPU.

        device = torch.device("cpu")
        if _current is not None:
            device = _current.device
        elif n_gpus >= local_world_size:
            # Workers that the user has spawned have no LOCAL_RANK, and select their GPU with torch.cuda.set_device().
            is_spawned = dist.is_initialized() and "LOCAL_RANK" not in env
            device = torch.device("cuda", torch.cuda.current_device() if is_spawned else local_rank)

        return cls(
            rank=rank,
            world_size=world_size,
            local_rank=local_rank,
            local_world_size=local_world_size,
            device=device,
            n_gpus=n_gpus,
            launcher=Launcher.from_env(),
        )

    @property
    def has_other_nodes(self) -> bool:
        return self.local_world_size < self.world_size

    @property
    def node_ranks(self) -> range:
        """The ranks on this node, as far as the local rank tells. World.find_nodes() works under any launcher."""
        first_rank = self.rank - self.local_rank
        return range(first_rank, first_rank + self.local_world_size)

    def with_device(self, choice: DeviceChoice) -> Self:
        """Return a copy that computes on the chosen type of device. Raises a ValueError if that is not possible."""
        chosen = replace(self, device_choice=choice)
        if choice == "cpu":
            return replace(chosen, device=torch.device("cpu"), n_gpus=0)

        if choice == "cuda" and self.n_gpus == 0:
            raise ValueError(
                f'train.device = "cuda", but torch {torch.__version__} finds no GPU: '
                'check nvidia-smi and CUDA_VISIBLE_DEVICES, or use "cpu"'
            )

        if choice == "mps":
            if self.world_size > 1:
                raise ValueError(
                    f'train.device = "mps" supports only one worker, but this run has {self.world_size}: '
                    'start it with `python train.py`, or use "cpu"'
                )
            if not torch.backends.mps.is_available():
                raise ValueError(
                    f'train.device = "mps", but torch {torch.__version__} finds no Apple GPU: '
                    'it needs macOS on Apple silicon; use "auto" elsewhere'
                )
            return replace(chosen, device=torch.device("mps", 0), n_gpus=1)
        return chosen

    def with_shared_gpus(self) -> Self:
        """Return a copy in which consecutive workers share a GPU, if this node has GPUs, but fewer than workers."""
        if not 0 < self.n_gpus < self.local_world_size:
            return self

        gpu = torch.device("cuda", self.local_rank * self.n_gpus // self.local_world_size)
        return replace(self, device=gpu, workers_per_gpu=math.ceil(self.local_world_size / self.n_gpus))

    @contextmanager
    def as_current(self) -> Generator[None]:
        """Make from_env() return this device during the block, since the environment does not tell the choice."""
        global _current
        previous = _current
        _current = self
        try:
            yield
        finally:
            _current = previous

    def require_gpus(self) -> None:
        """Raise a ValueError if this node has GPUs, but too few for its workers."""
        if self.gpu_id:  # The ranks have compared their GPUs while they connected.
            return
        if 0 < self.n_gpus * self.workers_per_gpu < self.local_world_size:
            raise ValueError(explain_too_few_gpus(n_workers=self.local_world_size, n_gpus=self.n_gpus))

    def synchronize(self) -> None:
        """Wait until the device has finished its queued work, except for an exchange in the background."""
        if self.device.type == "cuda":
            torch.cuda.current_stream(self.device).synchronize()
        elif self.device.type == "mps":
            torch.mps.synchronize()


def explain_too_few_gpus(*, n_workers: int, n_gpus: int) -> str:
    return (
        f"{n_workers} workers on a node with {n_gpus} GPUs: "
        f"pass --nproc_per_node={n_gpus}, let them share with train.share_gpus=true, "
        "or use the CPU with train.device=cpu or CUDA_VISIBLE_DEVICES=''"
    )


def number_nodes(local_world_sizes: Sequence[int]) -> list[int]:
    """Return every rank's node, counted from 0, given every rank's local_world_size.

    The local ranks cannot tell where a node begins: with torchrun's --virtual-local-rank, all of them are 0.
    """
    node_of_rank: list[int] = []
    node = 0
    while len(node_of_rank) < len(local_world_sizes):
        first_rank = len(node_of_rank)
        node_of_rank += [node] * local_world_sizes[first_rank]
        node += 1
    return node_of_rank
