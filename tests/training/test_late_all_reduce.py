"""scripts/lab/late_all_reduce.py, against its formulas."""

import copy

import numpy as np
import pytest
import torch

from config import load_config
from data.loader import TokenDataset
from model import GPT
from optim import build_optimizer, lr_at
from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

PROGRAM = ROOT / "scripts/lab/late_all_reduce.py"
KEYS = ("train.backend=pytorchddp", "train.optim.name=muon", "train.grad_norm_clip=0", "log.eval_interval=12")


def train_by_the_formulas(cfg):
    """Return the last z."""
    train = cfg.train
    dataset = TokenDataset(cfg.data_dir, train.context_length, train.seed)
    torch.manual_seed(train.seed)
    z = GPT(cfg.model, train.context_length)
    x = copy.deepcopy(z)
    optimizer = build_optimizer(z, train.optim, lr=0.0, embedding=z.wte.weight)

    def update(model, its_optimizer, gradients):
        for p, gradient in zip(model.parameters(), gradients, strict=True):
            p.grad = gradient
        its_optimizer.step()

    previous = None
    for step in range(train.n_steps):
        _, loss = x(*dataset.batch("train", step, slice(0, train.global_batch_size), train.global_batch_size))
        gradients = torch.autograd.grad(loss, list(x.parameters()))

        for group in optimizer.param_groups:
            group["lr"] = lr_at(step, train.lr_schedule, train.n_steps)
        if previous is not None:
            update(z, optimizer, previous)
            x, predictor = copy.deepcopy((z, optimizer))
            update(x, predictor, previous)
        previous = gradients
    return z


def test_one_process_follows_the_formulas_and_two_reach_its_loss(launcher):
    alone = launcher.run(*KEYS, train_py=PROGRAM, code=0)
    z = train_by_the_formulas(load_config(launcher.config, [f"data_dir={launcher.corpus}", *KEYS]))
    evaluated = torch.load(alone.dir / "best_model.pth", weights_only=True)["model"]
    torch.testing.assert_close(evaluated, z.state_dict())

    pair = launcher.run(*KEYS, "log.eval_interval=4", n=2, train_py=PROGRAM, code=0)
    np.testing.assert_allclose(pair.losses[-1], alone.losses[-1], rtol=1e-4)
    assert pair.metrics[-1]["sent_bytes_per_step"] == 4 * sum(p.numel() for p in z.parameters())
