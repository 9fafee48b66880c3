"""Momentum averaging must not give a rare token's embedding longer steps than its gradients call for."""

import functools

import pytest
import torch
from torch import nn

from config import OptimConfig
from decent import build_topology
from optim import AccumAdamW, Muon, build_optimizer
from tests.support.dense_codecs import mix_moments_

pytestmark = pytest.mark.extended

LR = 0.01
RARE_TOKEN = 3
MEAN_OF = {"accum_steps": 1, "mean_of": 8, "nesterov": True, "betas": (0.9, 0.95)}


def configured(**keys):
    return lambda model: build_optimizer(model, OptimConfig(**keys), LR, embedding=model[0].weight, compile=False)


def own_muon(model):
    return Muon([{"params": [model[0].weight]}, {"params": [model[1].weight], "hidden": True}], LR)


OPTIMIZERS = {
    "muon": configured(name="muon", embedding_beta2=0.999),
    "accumadamw": configured(**MEAN_OF),
    "accumadamw with windows": configured(accum_steps=2, mean_of=4),
    "Muon in a user's loop": own_muon,
    "AccumAdamW in a user's loop": lambda model: AccumAdamW(model.parameters(), LR, **MEAN_OF, compile=False),
}


@functools.cache
def train(new_optimizer, *, averages, signs):
    """Return two workers' models and optimizers, which tests share. Only worker 0 sees the rare token, once."""
    torch.manual_seed(0)
    models = [nn.Sequential(nn.Embedding(16, 32), nn.Linear(32, 32, bias=False)) for _ in range(2)]
    optimizers = [new_optimizer(model) for model in models]
    for embedding, _ in models:
        nn.init.zeros_(embedding.weight)

    for step in range(1, 81):
        for embedding, hidden in models:
            embedding.weight.grad = 1e-6 * torch.randn(16, 32)  # The softmax gives absent tokens a tiny gradient.
            hidden.weight.grad = torch.randn(32, 32)
        if step == 20:
            models[0][0].weight.grad[RARE_TOKEN] = 1.0

        if averages:
            momenta = [optimizer.first_moments() for optimizer in optimizers]
            mix_moments_(momenta, build_topology("exp", 2, 1), step, every=4, n_parts=1, signs=signs)
        for optimizer in optimizers:
            if averages:
                optimizer.limit_moments_()
            optimizer.step()
    return models, optimizers


@pytest.mark.parametrize("signs", [False, True], ids=["int8", "int1"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_worker_that_never_saw_a_token_takes_no_long_steps_for_it(name, signs):
    def distance(**options):
        models, _ = train(OPTIMIZERS[name], **options)
        return models[1][0].weight[RARE_TOKEN].norm().item()

    assert distance(averages=True, signs=signs) < 1.5 * distance(averages=False, signs=False)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_momentum_of_hidden_matrices_is_averaged(name):
    def disagreement(averages):
        models, optimizers = train(OPTIMIZERS[name], averages=averages, signs=False)
        first, second = (o.state[model[1].weight]["exp_avg"] for model, o in zip(models, optimizers, strict=True))
        return (first - second).norm().item()

    assert disagreement(averages=True) < 0.8 * disagreement(averages=False)


@pytest.mark.parametrize("accum_steps", [1, 3])
def test_limit_leaves_momentum_from_local_gradients_alone(accum_steps):
    torch.manual_seed(0)
    p = nn.Parameter(torch.zeros(3, 100))
    optimizer = AccumAdamW([p], betas=(0.9, 0.95), accum_steps=accum_steps, mean_of=8)
    for _ in range(100):
        p.grad = torch.stack([torch.ones(100), torch.randn(100), torch.randn(100) * (torch.rand(100) < 0.02)])
        optimizer.step()

        before = optimizer.state[p]["exp_avg"].clone()
        optimizer.limit_moments_()
        assert torch.equal(optimizer.state[p]["exp_avg"], before)
