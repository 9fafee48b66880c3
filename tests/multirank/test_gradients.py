"""Gradients behave as under torch's DDP with its defaults, also while they accumulate."""

import copy
from contextlib import nullcontext
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent import AllReduceDP, DecentDP, DiLoCo
from tests.multirank.workers import in_workers

pytestmark = pytest.mark.extended

CPU = torch.device("cpu")
WRAPPERS = {
    "DDP": lambda module: AllReduceDP(module, CPU),
    "DDP in 16 bits": lambda module: AllReduceDP(module, CPU, comm_dtype=torch.float16),
    "gossip": lambda module: DecentDP(module, "exp"),
    "islands": lambda module: DecentDP(module, "exp", island_size=2),
    "streaming": lambda module: DiLoCo(module, streaming=True, fragments=1, island_size=2),
}


class Net(nn.Module):
    """A model with a frozen layer, and a layer that a pass may skip."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.optional = nn.Linear(4, 4)
        self.wide = nn.Sequential(nn.Linear(4, 600), nn.Linear(600, 600), nn.Linear(600, 4))  # fills several buckets

    def forward(self, *, skips=False):
        x = self.frozen(torch.randn(3, 4))
        return self.wide(x if skips else self.optional(x)).square().mean()


def backward(model, *, syncs, skips=False):
    with nullcontext() if syncs else model.no_sync():
        model(skips=skips).backward()


def gradients(model):
    return [p.grad for p in model.parameters()]


def gradients_of_many_passes(model):
    """Return the gradients after every pass, without copying them."""
    torch.manual_seed(dist.get_rank())
    seen = []

    def run(*, syncs, skips=False):
        backward(model, syncs=syncs, skips=skips)
        seen.append(gradients(model))

    for set_to_none in (True, False, True):
        run(syncs=False)
        model.zero_grad(set_to_none=set_to_none)  # This discards the pass.

        run(syncs=False, skips=True)
        run(syncs=False)
        run(syncs=True)
        run(syncs=False)
        run(syncs=True)
        model.zero_grad(set_to_none=set_to_none)

        run(syncs=True)
        model.zero_grad()

    return seen


@in_workers(2)
def test_held_gradients_equal_those_of_torchs_ddp():
    expected = gradients_of_many_passes(DistributedDataParallel(Net()))
    found = gradients_of_many_passes(AllReduceDP(Net(), CPU))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@in_workers(4)
def test_gradient_held_beyond_zero_grad_survives_the_next_pass():
    for name, wrap in WRAPPERS.items():
        model = wrap(Net())
        for first_syncs, second_syncs in product((True, False), repeat=2):
            backward(model, syncs=first_syncs)
            held = gradients(model)
            expected = copy.deepcopy(held)
            model.zero_grad()

            backward(model, syncs=second_syncs)
            torch.testing.assert_close(held, expected, rtol=0, atol=0, msg=name)
            model.zero_grad()


@in_workers(2)
def test_idle_parameter_gets_no_gradient_with_find_unused_parameters():
    model = AllReduceDP(Net(), CPU, find_unused_parameters=True)
    backward(model, syncs=False, skips=True)
    backward(model, syncs=True, skips=True)
    assert model.module.optional.weight.grad is None
