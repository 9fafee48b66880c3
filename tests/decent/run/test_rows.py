"""The search for the number of sequences that fit into a GPU; tests/test_pretended_gpu.py tests the whole."""

from unittest.mock import MagicMock

import pytest
import torch

from config import Config, TrainConfig
from decent import World
from decent.run import rows, shares
from decent.run.start import Run


@pytest.mark.parametrize(
    ("estimate", "speed", "tried"), [(90, 1, [30, 15]), (14, 1, [10]), (0, 1, []), (25, 5, [15, 25])]
)
def test_numbers_are_tried_once_unless_the_share_grows(monkeypatch, estimate, speed, tried):
    """Two GPUs share 60 sequences; this one is `speed` times as fast, and holds 25. The run starts, and resumes."""
    cfg, seen, kept = Config(train=TrainConfig(global_batch_size=60, shares="auto")), [], {}

    def run_pass(n, **_):
        seen.append(n)
        if n > 25:
            raise torch.OutOfMemoryError

    monkeypatch.setattr(torch.compiler, "reset", lambda: None)
    monkeypatch.setattr(shares, "_time_sequence", MagicMock())
    monkeypatch.setattr(World, "all_gather", lambda *_: [1, speed])
    for name, other in {"run_pass": run_pass, "_estimate": lambda *_: estimate, "announce": str}.items():
        monkeypatch.setattr(rows, name, other)
    run = Run(cfg, World(0, 2, 0, 1, torch.device("cuda")), 1, None, None)
    found = {shares.share_out(run, MagicMock(island_size=1), None, None, kept).rows for _ in range(2)}
    assert (found, seen) == ({(tried or [1])[-1]}, tried)
