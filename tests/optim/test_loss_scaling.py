"""Our optimizers under torch's GradScaler, which float16 needs."""

import math

import pytest
import torch
from torch import nn

from config import OPTIMIZERS, OptimConfig
from optim import build_optimizer

OURS = [name for name, facts in OPTIMIZERS.items() if facts.shares_from < math.inf]


def build(name):
    torch.manual_seed(0)
    cfg = OptimConfig.model_validate({"name": name, "accum_steps": 2})
    return build_optimizer(nn.Linear(8, 8), cfg, lr=0.1, compile=False)


@pytest.mark.parametrize("unscales", [True, False])
@pytest.mark.parametrize("name", OURS)
def test_infinite_gradients_move_nothing_and_nobody_waits(name, unscales, monkeypatch):
    scaled, plain, scaler = build(name), build(name), torch.amp.GradScaler("cpu", init_scale=2.0**10)
    scaler.scale(torch.zeros(()))
    for step in range(7):
        before = [p.clone() for group in scaled.param_groups for p in group["params"]]
        for ours, theirs in zip(scaled.param_groups, plain.param_groups, strict=True):
            for p, q in zip(ours["params"], theirs["params"], strict=True):
                q.grad = torch.randn_like(q) if step != 3 else torch.zeros_like(q)
                p.grad = q.grad * scaler.get_scale()
        p = next(p for group in scaled.param_groups for p in group["params"])
        p.grad.view(-1)[0] = math.inf if step == 3 else p.grad.view(-1)[0]
        if unscales:
            scaler.unscale_(scaled)
        with monkeypatch.context() as patch:
            patch.setattr(torch.Tensor, "item", lambda _: pytest.fail("waits for the GPU"))
            scaler.step(scaled)
        scaler.update()
        if step != 3:
            plain.step()
        elif name == "accumadamw":  # which counts this step
            for lr in (0.0, 0.1):
                for group in plain.param_groups:
                    group["lr"] = lr
                if lr == 0:
                    plain.step()
        after = [p for group in scaled.param_groups for p in group["params"]]
        assert all(torch.equal(a, b) for a, b in zip(before, after, strict=True)) == (step == 3)
        torch.testing.assert_close(after, [p for group in plain.param_groups for p in group["params"]])
