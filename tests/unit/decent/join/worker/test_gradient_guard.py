"""decent/join/worker/gradient_guard.py. tests/training/test_slow_and_faulty_workers.py tests it in whole runs."""

import copy

import pytest
import torch
from torch.amp import GradScaler

from config import OptimConfig
from decent.join.worker.gradient_guard import Skips, has_diverged, skip_if_not_finite_
from optim import build_optimizer

pytestmark = pytest.mark.extended

NO_SCALER = GradScaler("cpu", enabled=False)


def make_optimizer(name, module):
    if name == "sgd":  # It knows nothing of found_inf.
        return torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
    return build_optimizer(module, OptimConfig(name=name), lr=0.1, compile=False)


def take_step(module, optimizer, scaler, poison=None):
    """Return whether the step counts as a fault."""
    optimizer.zero_grad()
    scaler.scale(module(torch.ones(4)).square().sum()).backward()
    if poison is not None:
        module.bias.grad[0] = poison

    scaler.unscale_(optimizer)
    is_fault = skip_if_not_finite_(optimizer, scaler)
    scaler.step(optimizer)
    scaler.update()
    return bool(is_fault)


@pytest.mark.parametrize("poison", [torch.nan, torch.inf, 1e30])
@pytest.mark.parametrize("name", ["accumadamw", "adamw", "muon", "sgd"])
def test_only_the_spoiled_step_is_skipped(name, poison):
    module = torch.nn.Linear(4, 4)
    optimizer = make_optimizer(name, module)
    assert not take_step(module, optimizer, NO_SCALER)

    before = copy.deepcopy(module.state_dict())
    assert take_step(module, optimizer, NO_SCALER, poison)
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)

    assert not take_step(module, optimizer, NO_SCALER)
    assert all(p.isfinite().all() and not p.equal(before[name]) for name, p in module.named_parameters())


def test_overflow_counts_only_when_the_scale_cannot_fall_further():
    module = torch.nn.Linear(4, 4)
    optimizer = make_optimizer("muon", module)
    scaler = GradScaler("cpu", init_scale=4)
    before = copy.deepcopy(module.state_dict())

    assert [take_step(module, optimizer, scaler, torch.inf) for _ in range(4)] == [False, False, True, True]
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("machines", "expected"),
    [
        ([Skips(10, 100, 100), Skips(1, 1, 1)], False),  # One is broken, and the other has had a glitch.
        ([Skips(1, 1, 1)], False),
        ([Skips(3, 3, 3), Skips(4, 4, 4)], True),
        ([Skips(2, 10, 0), Skips(1, 6, 1)], True),
        ([Skips(2, 10, 0), Skips(1, 6, 1), Skips(0, 0, 0)], False),
        ([Skips(1, 6, 0), Skips(1, 6, 0)], False),
    ],
)
def test_model_is_blamed_only_if_all_machines_skip(machines, expected):
    assert has_diverged(machines) == expected
