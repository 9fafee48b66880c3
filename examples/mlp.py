"""The smallest gossip program: a DDP script, in which two lines were changed. It starts its own two workers.

    python examples/mlp.py

Each worker fits a small MLP to the same function, on inputs of its own.
"""

from pathlib import Path
from tempfile import TemporaryDirectory

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn

from decent import DecentDP

WORLD_SIZE = 2
N_STEPS = 300


def train(rank: int, rendezvous_url: str) -> None:
    dist.init_process_group("gloo", init_method=rendezvous_url, rank=rank, world_size=WORLD_SIZE)
    torch.manual_seed(rank)

    mlp = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 1))
    model = DecentDP(mlp)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    model.attach(optimizer)

    for _ in range(N_STEPS):
        x = torch.randn(64, 8)
        loss = nn.functional.mse_loss(model(x), x.sum(dim=1, keepdim=True))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    print(f"rank {rank} predicts {model(torch.ones(8)).item():.3f} for the sum of eight ones\n", end="")
    dist.destroy_process_group()


if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        mp.spawn(train, args=(Path(directory, "rendezvous").as_uri(),), nprocs=WORLD_SIZE)
