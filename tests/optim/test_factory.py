"""build_optimizer: which optimizer, and which parameters decay."""

import math
from typing import get_args

import pytest
import torch
from torch import nn

from config import OPTIMIZERS, OptimConfig, OptimizerName
from decent.run.checkpoint_files import map_tensors
from optim import AccumAdamW, PlainOptimizer, build_optimizer


def toy():
    return nn.Sequential(nn.Embedding(5, 4), nn.LayerNorm(4), nn.Linear(4, 3))


@pytest.mark.parametrize("name", ["adamw", "accumadamw"])
def test_embedding_has_its_own_rate_and_decays_as_other_matrices(name):
    module = toy()
    options = {"name": name, "weight_decay": 0.3, "embedding_lr_factor": 4.0, "embedding_beta2": 0.999}
    embedding, gain, gain_bias, weight, bias = module.parameters()
    groups = build_optimizer(module, OptimConfig.model_validate(options), lr=0.1, embedding=embedding).param_groups
    assert [[id(p) for p in g["params"]] for g in groups] == [
        [id(embedding)],
        [id(weight)],
        [id(gain), id(gain_bias), id(bias)],
    ]
    assert [g["lr"] * g["weight_decay"] for g in groups] == pytest.approx([0.03, 0.03, 0])
    assert [g["lr"] for g in groups] == [0.1 * g["lr_factor"] for g in groups] == pytest.approx([0.4, 0.1, 0.1])
    assert [g["betas"][1] for g in groups] == [0.999, groups[1]["betas"][1], groups[1]["betas"][1]]


@pytest.mark.parametrize("compile", [True, False])
def test_accumadamw_gets_the_values_of_the_configuration(compile):
    cfg = OptimConfig(name="accumadamw", betas=(0.8, 0.9), eps=1e-6, accum_steps=3, mean_of=2, nesterov=True)
    optimizer = build_optimizer(toy(), cfg, lr=0.1, compile=compile)
    assert isinstance(optimizer, AccumAdamW)
    assert optimizer._compile is compile
    for group in optimizer.param_groups:
        assert (group["lr"], group["betas"], group["eps"], group["accum_steps"]) == (0.1, (0.8, 0.9), 1e-6, 3)
        assert (group["mean_of"], group["nesterov"]) == (2, True)


def test_adamw_is_torchs_fused_one():
    optimizer = build_optimizer(toy(), OptimConfig(name="adamw"), lr=0.1)
    assert type(optimizer) is torch.optim.AdamW
    for group in optimizer.param_groups:
        assert (group["lr"], group["betas"], group["eps"], group["fused"]) == (0.1, (0.9, 0.95), 1e-8, True)


def test_each_name_has_an_optimizer_of_its_own():
    names = get_args(OptimizerName)
    assert OPTIMIZERS.keys() == set(names), "write each name of OptimizerName in config.py into OPTIMIZERS, below it"
    kinds = {type(build_optimizer(toy(), OptimConfig.model_validate({"name": name}), lr=0.1)) for name in names}
    assert len(kinds) == len(names), "two names have one optimizer: see build_optimizer in optim/factory.py"


@pytest.mark.parametrize("name", get_args(OptimizerName))
def test_optimizers_keep_as_many_states_as_their_table_says(name):
    module = toy()
    optimizer = build_optimizer(module, OptimConfig.model_validate({"name": name}), lr=0.1)
    module(torch.tensor([1])).sum().backward()
    optimizer.step()
    embedding, _, linear = (next(part.parameters()) for part in module.children())
    states = [(p, optimizer.state[p].values()) for p in (linear, embedding)]
    kept = tuple(sum(getattr(state, "shape", None) == p.shape for state in values) for p, values in states)
    assert kept == OPTIMIZERS[name].n_states, (
        f"correct n_states of {name} in OPTIMIZERS, config.py: predict.py reads it"
    )


@pytest.mark.parametrize("name", get_args(OptimizerName))
def test_workers_can_average_the_momentum_of_our_optimizers(name):
    module = toy()
    optimizer = build_optimizer(module, OptimConfig.model_validate({"name": name}), lr=0.1)
    shares_from = OPTIMIZERS[name].shares_from
    assert isinstance(optimizer, PlainOptimizer) == (shares_from < math.inf), (
        f"{name} in OPTIMIZERS, config.py: shares_from = {shares_from}; momentum travels if it is a PlainOptimizer's"
    )
    if isinstance(optimizer, PlainOptimizer):
        shapes = sorted(m.shape for m in optimizer.first_moments())
        assert shapes == sorted(p.shape for p in module.parameters())


def test_frozen_parameters_are_in_no_group():
    module = toy()
    frozen = next(iter(module.parameters())).requires_grad_(False)
    optimizer = build_optimizer(module, OptimConfig(), lr=0.1)
    assert all(p is not frozen for group in optimizer.param_groups for p in group["params"])


@pytest.mark.parametrize("name", ["accumadamw", "muon"])
def test_a_loaded_state_follows_its_parameters_to_their_device(name):
    """Checkpoints are read on the CPU. Device "meta" stands for a GPU."""
    module = toy().to("meta")
    cfg = OptimConfig.model_validate({"name": name})
    optimizer = build_optimizer(module, cfg, lr=0.1, embedding=next(module.parameters()), compile=False)
    for p in module.parameters():
        p.grad = torch.zeros_like(p)
    optimizer.step()
    read = map_tensors(lambda t: torch.zeros(t.shape, dtype=t.dtype), optimizer.state_dict())
    optimizer.load_state_dict(read)
    tensors = [t for state in optimizer.state.values() for t in state.values() if isinstance(t, torch.Tensor)]
    assert {t.device.type for t in tensors} == {"meta"}  # torch's AdamW refuses a mixture


@pytest.mark.parametrize("name", get_args(OptimizerName))
def test_a_model_without_vectors_can_be_trained(name):
    module = nn.Linear(2, 1, bias=False)
    optimizer = build_optimizer(module, OptimConfig.model_validate({"name": name}), lr=0.1)
    before = module.weight.detach().clone()
    module(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    assert not torch.equal(before, module.weight)
