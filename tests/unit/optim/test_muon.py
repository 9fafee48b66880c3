"""Muon against the SVD and torch.optim.Muon, and against AdamW for parameters that are not hidden matrices."""

import subprocess
import sys

import pytest
import torch
from torch import nn
from torch._subclasses import FakeTensorMode

from config import ModelConfig, OptimConfig
from model import GPT
from optim import Muon, build_optimizer, muon
from optim.base import largest_ratio
from optim.muon import orthogonalize
from tests.support.launcher import ROOT


@pytest.mark.parametrize("shape", [(4, 16), (16, 4), (8, 8), (3, 5, 7)])
def test_singular_values_come_near_one(shape):
    torch.manual_seed(0)
    m = torch.randn(shape, dtype=torch.float64)
    u, _, vt = torch.linalg.svd(m, full_matrices=False)
    found = orthogonalize(m)
    values = (u.mT @ found @ vt.mT).diagonal(dim1=-2, dim2=-1)
    torch.testing.assert_close(found, u @ values.diag_embed() @ vt)  # the same singular vectors
    assert 0.6 < values.min()
    assert values.max() < 1.3


def test_rank_one_and_zero_matrices_stay_what_they_are():
    one = orthogonalize(torch.outer(torch.arange(1.0, 5), torch.arange(1.0, 4)))
    assert torch.linalg.matrix_rank(one, rtol=1e-3) == 1
    assert not orthogonalize(torch.zeros(3, 5)).any()


@pytest.mark.parametrize("shape", [(4, 16), (16, 4), (8, 8)])
def test_step_matches_torchs_muon_within_bfloat16_precision(shape):
    torch.manual_seed(0)
    ours, theirs = (nn.Parameter(torch.ones(shape)) for _ in range(2))
    a = Muon([{"params": [ours], "hidden": True}], lr=0.1)
    b = torch.optim.Muon([theirs], lr=0.1, adjust_lr_fn="match_rms_adamw")
    for _ in range(3):
        ours.grad = torch.randn(shape)
        theirs.grad = ours.grad.clone()
        a.step()
        b.step()
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0.02 * 0.1 * max(shape) ** 0.5)


@pytest.mark.parametrize(
    ("device", "bfloat16", "expected"),
    [("cuda", "native", torch.bfloat16), ("cuda", "emulated", torch.float32), ("cpu", "native", torch.float32)],
)
def test_only_gpus_with_native_bfloat16_multiply_in_it(monkeypatch, device, bfloat16, expected):
    def is_bf16_supported(including_emulation=True):
        return including_emulation or bfloat16 == "native"

    def baddbmm(summand, left, right, **_):
        dtypes.add(left.dtype)
        return summand

    dtypes = set()
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", is_bf16_supported)
    monkeypatch.setattr(torch.cuda, "_exchange_device", lambda index: index)  # This build of torch may lack CUDA.
    monkeypatch.setattr(torch.cuda, "_maybe_exchange_device", lambda index: index)
    monkeypatch.setattr(torch, "baddbmm", baddbmm)
    with FakeTensorMode():  # Fake tensors have a device and a dtype, but need no GPU.
        p = torch.ones(4, 8, device=device)
        p.grad = torch.ones_like(p)
        Muon([{"params": [p], "hidden": True}]).step()
    assert dtypes == {expected}


def step_one_matrix_(weight, grad, momentum, *, dtype, keep, lr=0.02, beta=0.95, weight_decay=0.1):
    momentum.lerp_(grad, (1 - beta) * keep)
    direction = orthogonalize(grad.lerp(momentum, beta * keep).to(dtype)[None])[0]
    weight.mul_(1 - lr * weight_decay * keep)
    weight.sub_(direction, alpha=lr * (0.2 * max(weight.shape) ** 0.5))


@pytest.mark.parametrize("scales_loss", [False, True])
@pytest.mark.parametrize("has_fast_bfloat16", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_batched_step_is_bitwise_that_of_each_matrix_and_leaves_the_gradients(
    monkeypatch, dtype, has_fast_bfloat16, scales_loss
):
    monkeypatch.setattr(muon, "_has_fast_bfloat16", lambda _: has_fast_bfloat16)
    torch.manual_seed(0)
    params = [torch.randn(shape, dtype=dtype) for shape in [(16, 16), (32, 16), (16, 16), (16, 32), (32, 16)]]
    weights = [p.clone() for p in params]
    momenta = [torch.zeros_like(p) for p in params]
    optimizer = Muon([{"params": params, "hidden": True}], lr=0.02)

    for step in range(4):
        keep = 1.0
        if scales_loss:
            optimizer.found_inf = torch.tensor(float(step == 2))
            keep = 1 - optimizer.found_inf
        grads = [torch.randn_like(p) * keep for p in params]
        for p, grad in zip(params, grads, strict=True):
            p.grad = grad.clone()

        optimizer.step()
        for tensors in zip(weights, grads, momenta, strict=True):
            step_one_matrix_(*tensors, dtype=torch.bfloat16 if has_fast_bfloat16 else dtype, keep=keep)

        assert all(map(torch.equal, params, weights, strict=True))
        assert all(map(torch.equal, optimizer.first_moments(), momenta, strict=True))
        assert all(map(torch.equal, (p.grad for p in params), grads, strict=True))


def test_limit_clamps_adamws_momentum_on_both_sides_and_only_where_it_has_changed():
    p = torch.zeros(4)
    optimizer = Muon([{"params": [p]}, {"params": []}], betas=(0.0, 0.75))  # Local gradients reach |m| = 2 sqrt(v).
    optimizer.state[p] = {"exp_avg": torch.tensor([100.0, -100, 3, 100]), "exp_avg_sq": torch.ones(4), "step": 1}

    optimizer.limit_moments_(lambda tensor: tensor[:3])
    assert optimizer.state[p]["exp_avg"].tolist() == [2 * muon.LONGEST, -2 * muon.LONGEST, 3, 100]


@pytest.mark.parametrize("betas", [(0.9, 0.95), (torch.tensor([0.9]), torch.tensor([0.95]))])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_batched_limit_is_bitwise_that_of_each_tensor(dtype, betas):
    p = torch.zeros(100, dtype=dtype)
    exp_avg_sq = torch.linspace(1, 4, 100, dtype=dtype)
    optimizer = Muon([p], betas=betas)
    optimizer.state[p] = {"exp_avg": torch.full_like(p, 1000), "exp_avg_sq": exp_avg_sq, "step": 1}

    optimizer.limit_moments_()
    assert torch.equal(optimizer.state[p]["exp_avg"], exp_avg_sq.sqrt().mul_(muon.LONGEST * largest_ratio(*betas)))


def test_query_key_and_value_are_orthogonalized_separately():
    def moved(grads):
        params = [nn.Parameter(torch.zeros_like(grad)) for grad in grads]
        for p, grad in zip(params, grads, strict=True):
            p.grad = grad
        Muon([{"params": params, "hidden": True}]).step()
        return [p.detach() for p in params]

    qkv = torch.randn(12, 4) * torch.tensor([1.0, 10, 100]).repeat_interleave(4)[:, None]
    torch.testing.assert_close(moved([qkv])[0], torch.cat(moved(list(qkv.chunk(3)))))


def test_all_but_hidden_matrices_take_adamws_steps():
    torch.manual_seed(0)
    gpt = GPT(ModelConfig(n_layers=1, n_heads=1, n_embd=8, vocab_size=10, bias=True), 4)
    twin = GPT(ModelConfig(n_layers=1, n_heads=1, n_embd=8, vocab_size=10, bias=True), 4)
    twin.load_state_dict(gpt.state_dict())
    optimizers = [
        build_optimizer(g, OptimConfig.model_validate({"name": name}), 0.01, embedding=g.wte.weight)
        for g, name in ((gpt, "muon"), (twin, "adamw"))
    ]
    for _ in range(3):
        for p, q in zip(gpt.parameters(), twin.parameters(), strict=True):
            p.grad = torch.randn_like(p)
            q.grad = p.grad.clone()
        for optimizer in optimizers:
            optimizer.step()
    for (name, p), q in zip(gpt.named_parameters(), twin.parameters(), strict=True):
        is_hidden = name.startswith("h.") and p.ndim == 2
        assert torch.equal(p, q) != is_hidden, name
        assert not is_hidden or 0.3 < (p - q).norm() / q.norm() < 3  # updates of a like size


def test_group_without_gradients_is_left_alone():
    p = nn.Parameter(torch.ones(2, 2))
    Muon([{"params": [p]}, {"params": [p.detach().clone()], "hidden": True}]).step()
    assert torch.equal(p, torch.ones(2, 2))


def test_momentum_exists_before_the_first_step():
    """A loss scaler may skip this step, and on some workers only."""
    params = [nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(2, 2))]
    optimizer = Muon([{"params": params[:1]}, {"params": params[1:], "hidden": True}])
    assert [m.tolist() for m in optimizer.first_moments()] == [[[0] * 2] * 2]


@pytest.mark.extended
def test_optimizers_do_not_import_torchs_compiler():
    """Importing it takes as long as importing torch, in every worker."""
    make = "AccumAdamW([torch.ones(1)]).zero_grad(); Muon([torch.ones(1)]).step()"
    code = f"import sys, torch; from optim import AccumAdamW, Muon; {make}; assert 'torch._dynamo' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
