"""Invariants of every optimizer in OPTIMIZERS of config.py, and of the example in CONTRIBUTING.md."""

import math
import re
import sys
from types import ModuleType
from unittest.mock import patch

import pytest
import torch
from torch import nn

import config
from config import OPTIMIZERS, OptimConfig
from decent.models.factory import build_model
from decent.run.checkpoint.storage import map_tensors
from optim import AccumAdamW, PlainOptimizer, build_optimizer, find_optimizer
from tests.support.launcher import ROOT

OURS = [name for name in OPTIMIZERS if issubclass(find_optimizer(OptimConfig(name=name)), PlainOptimizer)]


@pytest.fixture(autouse=True)
def example(monkeypatch):
    """Register the example optimizer of CONTRIBUTING.md, as a reader would."""
    page, module = (ROOT / "CONTRIBUTING.md").read_text(), ModuleType("optim.signum")
    module.__package__ = "optim"
    exec(re.search("### Optimizers\n.*?```python\n(.*?)```", page, re.DOTALL)[1], vars(module))
    monkeypatch.setitem(sys.modules, "optim.signum", module)
    monkeypatch.setitem(OPTIMIZERS, "example", eval(re.search(r"OptimizerFacts\(.*\)", page)[0], vars(config)))


def build(name, device="cpu", compile=False, **keys):
    """Return an embedding, a gain and its bias, a matrix and its bias, all with gradients, and their optimizer."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Embedding(5, 4), nn.LayerNorm(4), nn.Linear(4, 3)).to(device)
    for p in (params := [*module.parameters()]):
        p.grad = torch.randn_like(p)
    cfg = OptimConfig.model_construct(name=name, **keys)
    return params, build_optimizer(module, cfg, lr=0.1, embedding=params[0], compile=compile)


@pytest.mark.parametrize("name", ["adamw", "accumadamw"])
def test_embedding_has_its_own_rate_and_decays_as_other_matrices(name):
    params, optimizer = build(name, weight_decay=0.3, embedding_lr_factor=4.0, embedding_beta2=0.999)
    (embedding, gain, gain_bias, weight, bias), groups = map(id, params), optimizer.param_groups
    assert [[id(p) for p in g["params"]] for g in groups] == [[embedding], [weight], [gain, gain_bias, bias]]
    assert [g["lr"] * g["weight_decay"] for g in groups] == pytest.approx([0.03, 0.03, 0])
    assert [g["lr"] for g in groups] == [0.1 * g["lr_factor"] for g in groups] == pytest.approx([0.4, 0.1, 0.1])
    assert [g["betas"][1] for g in groups] == [0.999, *[OPTIMIZERS[name].betas[1]] * 2]


@pytest.mark.parametrize("compile", [True, False])
def test_optimizers_get_the_values_of_the_configuration(compile):
    keys = {"betas": (0.8, 0.9), "eps": 1e-6, "accum_steps": 3, "mean_of": 2, "nesterov": True}
    ours, adamw = build("accumadamw", compile=compile, **keys)[1], build("adamw")[1]
    assert (type(ours), ours._compile, type(adamw)) == (AccumAdamW, compile, torch.optim.AdamW)
    for optimizer, expected in ((ours, keys), (adamw, {"betas": (0.9, 0.95), "eps": 1e-8, "fused": True})):
        assert all(group.items() >= expected.items() for group in optimizer.param_groups)


@pytest.mark.parametrize("name", [*OPTIMIZERS, "example"])
def test_optimizer_facts_match_the_optimizer(name):
    (params, optimizer), facts = build(name, weight_decay=0.3), OPTIMIZERS[name]
    assert optimizer.defaults.get("weight_decay") == 0.3, "let the constructor take weight_decay, by this name"
    is_plain = isinstance(optimizer, PlainOptimizer)
    assert is_plain == (facts.shares_from < math.inf), "set shares_from to math.inf unless it is a PlainOptimizer"
    optimizer.step()
    kept = [sum(getattr(t, "shape", None) == p.shape for t in optimizer.state[p].values()) for p in params]
    assert (kept[3], kept[0]) == facts.n_states, "correct n_states in OPTIMIZERS of config.py: predict.py reads it"
    if is_plain:
        averaged = [params[3]] if facts.hidden else params[1:]
        assert sorted(m.shape for m in optimizer.first_moments()) == sorted(p.shape for p in averaged)


@pytest.mark.parametrize("name", OURS)
def test_a_loaded_state_follows_its_parameters_to_their_device(name):
    """Checkpoints are read on the CPU. Device "meta" stands for a GPU."""
    _, optimizer = build(name, "meta")
    optimizer.step()
    optimizer.load_state_dict(map_tensors(lambda t: torch.zeros(t.shape, dtype=t.dtype), optimizer.state_dict()))
    tensors = [t for state in optimizer.state.values() for t in state.values() if isinstance(t, torch.Tensor)]
    assert {t.device.type for t in tensors} == {"meta"}, 'keep "step" as an int: torch leaves a tensor on the CPU'


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_groups_may_be_empty_and_hold_nothing_frozen(name):
    module = nn.Linear(2, 1)
    before, _ = module.weight.detach().clone(), module.bias.requires_grad_(False)
    optimizer = build_optimizer(module, OptimConfig(name=name), lr=0.1)
    assert [id(p) for group in optimizer.param_groups for p in group["params"]] == [id(module.weight)]
    module(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    assert not torch.equal(before, module.weight)


@pytest.mark.parametrize("unscales", [True, False])
@pytest.mark.parametrize("name", [*OURS, "example"])
def test_infinite_gradients_skip_the_step_without_a_gpu_sync(name, unscales):
    """Under torch's GradScaler, which float16 needs."""
    (ours, scaled), (theirs, plain) = (build(name, accum_steps=2) for _ in range(2))
    (scaler := torch.amp.GradScaler("cpu", init_scale=2.0**10)).scale(torch.zeros(()))
    for is_finite in (step != 3 for step in range(7)):
        before = [p.clone() for p in ours]
        for p, q in zip(ours, theirs, strict=True):
            q.grad = torch.randn_like(q) * is_finite
            p.grad = q.grad * scaler.get_scale()
        ours[3].grad[0, 0] += 0 if is_finite else math.inf
        if unscales:
            scaler.unscale_(scaled)
        with patch.object(torch.Tensor, "item", lambda _: pytest.fail("waits for the GPU")):
            scaler.step(scaled)
        scaler.update()
        for group in plain.param_groups:
            group["lr"] = 0.1 * is_finite
        if is_finite or name == "accumadamw":  # which counts a skipped step
            plain.step()
        assert all(map(torch.equal, before, ours, strict=True)) != is_finite, (
            "multiply each change of a parameter by keep"
        )
        torch.testing.assert_close(ours, theirs, msg="multiply each change of a state by keep")
        momenta = [[o.state[p]["exp_avg"] for p in params] for o, params in ((scaled, ours), (plain, theirs))]
        torch.testing.assert_close(*momenta, msg="multiply their change by keep")


def test_muon_does_not_take_an_mlp_of_three_times_the_width_for_a_fused_qkv():
    torch.manual_seed(0)
    cfg = config.ModelConfig(architecture="llama", n_layers=1, n_heads=1, n_embd=4, mlp_width=12, vocab_size=5)
    llama = build_model(cfg, 4)
    weight = llama.h[0].mlp.up_proj.weight
    weight.detach().zero_()
    weight.grad = torch.randn(12, 4) * torch.tensor([1.0, 1, 100]).repeat_interleave(4)[:, None]

    build_optimizer(llama, OptimConfig(name="muon"), lr=0.1, embedding=llama.wte.weight).step()
    first, _, last = weight.detach().chunk(3)
    assert last.norm() > 5 * first.norm()  # Orthogonalized separately, the three parts would move equally far.
