"""The tasks of sample, evaluate and export_hf in transformers, as the baselines of `bench commands`.

Each runs in a process of its own, which imports nothing else of this project.
"""

import sys
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from transformers import AutoTokenizer, GPT2LMHeadModel

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
BATCH_SIZE = 4  # the default of evaluate


def _load(source: str) -> Any:
    model: Any = GPT2LMHeadModel.from_pretrained(source)
    return model.to(DEVICE)


def sample(source: str, n_tokens: str) -> None:
    """Print a new document of exactly this many tokens, with the default settings of sample."""
    tokenizer = AutoTokenizer.from_pretrained(source)
    model = _load(source)
    prompt = tokenizer("<|endoftext|>", return_tensors="pt").to(DEVICE)

    length = {"min_new_tokens": int(n_tokens), "max_new_tokens": int(n_tokens)}
    ids = model.generate(**prompt, **length, do_sample=True, temperature=0.8, top_k=200)
    print(tokenizer.decode(ids[0]))


@torch.no_grad()
def evaluate(source: str, token_file: str, n_targets: str) -> None:
    """Print the mean loss of the first targets of a token file, in windows that do not overlap."""
    model = _load(source)
    tokens = torch.from_numpy(np.fromfile(token_file, "<u2", int(n_targets) + 1).astype(np.int64)).to(DEVICE)

    T = model.config.n_positions
    padding = (0, -(len(tokens) - 1) % T)
    inputs = F.pad(tokens[:-1], padding).view(-1, T)
    targets = F.pad(tokens[1:], padding, value=-100).view(-1, T)

    nats = 0.0
    for x, y in zip(inputs.split(BATCH_SIZE), targets.split(BATCH_SIZE), strict=True):
        logits = model(x, use_cache=False).logits
        nats += F.cross_entropy(logits.flatten(0, 1), y.flatten(), reduction="sum").item()
        del logits  # They would outlive the next pass.
    print(f"{nats / (len(tokens) - 1):.4f} nats per token")


def export_hf(source: str, destination: str) -> None:
    """Load a model and its tokenizer, and save both."""
    GPT2LMHeadModel.from_pretrained(source).save_pretrained(destination)
    AutoTokenizer.from_pretrained(source).save_pretrained(destination)


if __name__ == "__main__":
    {"sample": sample, "evaluate": evaluate, "export_hf": export_hf}[sys.argv[1]](*sys.argv[2:])
