"""Times the compute of a training step on random tokens, with train.py's own forward and backward pass."""

import math
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import numpy as np
from torch import Tensor, nn

from config import Config
from data.loader import WindowDataset
from decent import World
from decent.run.device import mixed_precision
from decent.run.rows import choose_rows
from decent.runtime_model import Floats
from model import GPT
from optim import build_optimizer
from train import forward_and_backward  # noqa: TID251

PARTS = ("data", "forward", "backward", "update")


class RandomTokens(WindowDataset):
    """A dataset of uniformly random tokens."""

    def make_windows(self, split: str, numbers: np.ndarray) -> np.ndarray:
        return np.random.default_rng(numbers).integers(self.vocab_size, size=(len(numbers), self.context_length + 1))


class Alone(nn.Module):
    """A data-parallel wrapper that never communicates."""

    no_sync = mix = exchange = nullcontext

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(self, *args: Tensor) -> object:
        return self.module(*args)


class LocalTrainer:
    """One worker that trains on its share of the batch without communicating."""

    def __init__(self, cfg: Config, world: World) -> None:
        train = cfg.train
        self.world = world
        self.grad_norm_clip = train.grad_norm_clip
        self.autocast, self.scaler = mixed_precision(world, train.amp)

        gpt = GPT(cfg.model, train.context_length).to(world.device)
        self.optimizer = build_optimizer(gpt, train.optim, lr=1e-4, compile=train.compile)
        if train.compile:
            gpt.compile(dynamic=False)

        # The timing hooks go on the wrapper, which is not compiled. It stands in for a real backend, hence Any.
        self.model: Any = Alone(gpt)

        dataset = RandomTokens(train.context_length, train.seed, vocab_size=cfg.model.vocab_size)
        self.micro_batch_size = choose_rows(cfg, world, self.model, dataset, self.autocast, {})
        batch_size = train.global_batch_size
        self.batches = dataset.batches("train", range(10**9), world.rows(batch_size), batch_size, device=world.device)

    def step(self, lap: Callable[[str], None] = lambda part: None) -> None:
        """Train for one step, calling `lap` with the name of each part as it ends."""
        x, y = next(self.batches)
        lap("data")

        self.optimizer.zero_grad()
        n_micro_batches = math.ceil(len(x) / self.micro_batch_size)
        forward_and_backward(self.model, x, y, n_micro_batches, self.autocast, self.scaler, len(x))
        lap("backward")

        self.scaler.unscale_(self.optimizer)
        if self.grad_norm_clip:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.grad_norm_clip)
        self.scaler.step(self.optimizer)
        lap("update")
        self.scaler.update()

    def time_parts(self, n_steps: int) -> dict[str, Floats]:
        """Return the seconds that each of PARTS takes in each step. The device is synchronized between parts."""
        times_s = {part: np.zeros(n_steps) for part in PARTS}
        step = 0
        last_lap_s = time.perf_counter()

        def lap(part: str) -> None:
            nonlocal last_lap_s
            self.world.synchronize()
            now_s = time.perf_counter()
            times_s[part][step] += now_s - last_lap_s
            last_lap_s = now_s

        # With gradient accumulation, the start of a forward pass is the end of the previous backward pass.
        with (
            self.model.register_forward_pre_hook(lambda *_: lap("backward")),
            self.model.register_forward_hook(lambda *_: lap("forward")),
        ):
            for step in range(n_steps):  # noqa: B007 (lap reads it)
                self.step(lap)
        return times_s
