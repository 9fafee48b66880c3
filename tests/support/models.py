"""Small untrained models, saved in the format of train.py."""

from pathlib import Path

import torch

from config import ModelConfig
from model import GPT

CONTEXT = 16


def save_model(path: Path, *, vocab_size: int = 50304, bias: bool = False) -> GPT:
    """Write a small best_model.pth, whose predictions are far from uniform, and return its model."""
    torch.manual_seed(0)
    cfg = ModelConfig(n_layers=2, n_heads=2, n_embd=8, vocab_size=vocab_size, bias=bias)
    model = GPT(cfg, CONTEXT).eval()
    with torch.no_grad():
        for p in model.parameters():
            p.add_(torch.randn_like(p), alpha=0.5)
        # If sampling failed to mask the padding tokens, it would nearly always pick one.
        model.wte.weight[50257:] *= 1e3
    torch.save({"model": model.state_dict(), "model_config": cfg.model_dump(), "context_length": CONTEXT}, path)
    return model
