"""The ten AdamW steps of GPT-2 (124M) whose losses llm.c publishes, in test_gpt2.cu at its commit f1e2ace.

They start from OpenAI's weights, and all train on one batch: the first 4 x 64 tokens of nanoGPT's Shakespeare. Here the
dataset is exactly that batch. So each epoch is one step, and the validation loss is that of the batch.
"""

import hashlib
import http.client
import os
import shutil
import urllib.request
from contextlib import suppress
from pathlib import Path

import numpy as np

from data.meta import END_OF_TEXT
from data.tokenizer import GPT2, encode
from decent.files.models import find_model

# The loss before each step, as PyTorch has computed it for llm.c.
LOSSES = (5.270009, 4.060681, 3.320085, 2.717550, 2.181066, 1.653923, 1.168050, 0.736873, 0.401021, 0.187493)

TEXT_VARIABLE = "SHAKESPEARE_TXT"
TEXT_URL = "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"

N_SPEECHES = 10  # Each is a document. These suffice for the batch.
N_TOKENS = 4 * 64 + 1
TOKENS_SHA256 = "f3cb1f678d40cf5a120662b12a20fdacc5bd2e08c13ebb230a93e9f6f82f1df4"

CONFIG = """
[log]
wandb_log = false
eval_interval = 1
eval_steps = 1
checkpoint_interval = 100
[train]
backend = "pytorchddp"
global_batch_size = 4
context_length = 64
n_steps = 10
sampling = "epochs"
compile = false
amp = false
[train.optim]
name = "adamw"
betas = [0.9, 0.95]
weight_decay = 0.0
[train.lr_schedule]
name = "constant"
lr = 1e-4
warmup_steps = 0
"""


class MissingInput(Exception):
    """The text or the weights cannot be had. The message names no path, so that a bug report can quote it."""


def train(launcher, directory, *overrides, **options):
    """Take the ten steps, and return the largest difference from llm.c's losses. Raises MissingInput.

    Args:
        options: for Launcher.run().
    """
    text = read_text()
    try:
        weights = find_model(GPT2)
        tokens = tokenize(text)
    except OSError, ValueError:
        raise MissingInput(f"{GPT2} cannot be downloaded") from None
    if hashlib.sha256(tokens.tobytes()).hexdigest() != TOKENS_SHA256:
        raise MissingInput(f"the text is not nanoGPT's Shakespeare: set {TEXT_VARIABLE} to a copy of {TEXT_URL}")

    for split in ("train", "val"):
        tokens.tofile(directory / f"{split}.bin")
    config = directory / "ten-steps.toml"
    config.write_text(CONFIG)

    keys = (f"data_dir={directory}", f"init_from={weights}", *overrides)
    run = launcher.run(*keys, config=config, timeout_s=900, code=0, **options)

    # The progress line would not do, because it has only rank 0's part of the batch.
    loss_by_step = {record["step"]: record["val_loss"] for record in run.metrics}
    losses = np.array([loss_by_step[step] for step in range(len(LOSSES))], dtype=float)
    shutil.rmtree(run.dir)  # Its checkpoint and its model take 2 GB.
    return float(np.abs(losses - LOSSES).max())


def read_text():
    """Return nanoGPT's Shakespeare, from the file that TEXT_VARIABLE names, or else from its URL."""
    with suppress(KeyError, OSError):
        return Path(os.environ[TEXT_VARIABLE]).expanduser().read_text(encoding="utf-8-sig", errors="replace")

    with suppress(OSError, http.client.HTTPException), urllib.request.urlopen(TEXT_URL, timeout=10) as response:
        return response.read().decode(errors="replace")
    raise MissingInput(f"the text cannot be read or downloaded: set {TEXT_VARIABLE} to a copy of {TEXT_URL}")


def tokenize(text):
    ids = []
    for speech in text.split("\n\n")[:N_SPEECHES]:
        ids += [END_OF_TEXT, *encode(speech + "\n\n")]
    return np.array(ids[:N_TOKENS], dtype="<u2")
