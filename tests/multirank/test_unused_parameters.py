"""With find_unused_parameters, DDP and islands train a model whose workers leave different experts idle."""

from contextlib import nullcontext
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import AllReduceDP, DecentDP, DiLoCo
from decent.errors import SetupError
from tests.multirank.own_loop import raises_naming
from tests.multirank.workers import in_workers

pytestmark = pytest.mark.extended

N_EXPERTS = 6
ISLAND_SIZE = 2

WRAPPERS = {
    "DDP": lambda module: AllReduceDP(module, torch.device("cpu"), find_unused_parameters=True),
    "gossip": lambda module: DecentDP(module, "exp", island_size=ISLAND_SIZE, find_unused_parameters=True),
    "streaming": lambda module: DiLoCo(
        module, streaming=True, fragments=1, island_size=ISLAND_SIZE, find_unused_parameters=True
    ),
}


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.experts = nn.ModuleList(nn.Linear(4, 4) for _ in range(N_EXPERTS))

    def forward(self, rank, step, micro_step):
        """Return the loss of a micro-batch, which one expert computes."""
        x = torch.randn(3, 4, generator=torch.Generator().manual_seed(100 * step + 10 * micro_step + rank))
        return self.experts[(rank + step + micro_step) % N_EXPERTS](x).square().mean()


def accumulate(model, step, n_micro_batches):
    for micro_step in range(n_micro_batches):
        with nullcontext() if micro_step == n_micro_batches - 1 else model.no_sync():
            model(dist.get_rank(), step, micro_step).backward()


def assert_mean_gradients(model, step, n_micro_batches):
    """Compare with one process that computes the island's batches. An expert that none of them uses has None."""
    reference = Experts()
    reference.load_state_dict(model.module.state_dict())

    first_rank = dist.get_rank() // model.island_size * model.island_size
    for rank, micro_step in product(range(first_rank, first_rank + model.island_size), range(n_micro_batches)):
        (reference(rank, step, micro_step) / model.island_size).backward()

    expected = [p.grad for p in reference.parameters()]
    assert any(gradient is None for gradient in expected)
    torch.testing.assert_close([p.grad for p in model.parameters()], expected)


def train(model, n_micro_batches, *, before_step=lambda step: None):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(3):
        before_step(step)
        accumulate(model, step, n_micro_batches)
        assert_mean_gradients(model, step, n_micro_batches)

        model.mix()
        optimizer.step()
        model.exchange()
        optimizer.zero_grad()

    model.mix()
    assert model.traffic.sent_bytes > 0


@in_workers(4)
def test_workers_with_different_idle_experts_get_their_mean_gradient():
    for wrap, n_micro_batches in product(WRAPPERS.values(), (1, 2)):
        train(wrap(Experts()), n_micro_batches)


@in_workers(2)
def test_discarded_trial_pass_leaves_no_trace():
    """train.py makes such passes to find a micro-batch size and to measure throughput, not always on all ranks."""
    for wrap, n_micro_batches in product(WRAPPERS.values(), (1, 2)):
        model = wrap(Experts())

        def try_idle_expert(step, model=model):
            if dist.get_rank() == 1:
                with model.no_sync():
                    model(N_EXPERTS - 1, step, 0).backward()
                model.zero_grad()

        train(model, n_micro_batches, before_step=try_idle_expert)


@in_workers(2)
def test_ranks_that_differ_in_the_option_are_refused():
    for wrapper, options in ((DecentDP, {}), (DiLoCo, {"streaming": True})):
        with raises_naming(SetupError, "find_unused_parameters"):
            wrapper(Experts(), island_size=2, find_unused_parameters=dist.get_rank() == 0, **options)


@in_workers(2)
def test_ddp_refuses_a_parameter_whose_gradient_it_does_not_average():
    changes = {
        "experts.0.weight": lambda module: module.experts[0].requires_grad_(),
        "experts.1.bias": lambda module: module.experts[1].register_parameter("bias", nn.Parameter(torch.zeros(4))),
        "added.weight": lambda module: module.add_module("added", nn.Linear(4, 4)),
    }
    for name, change in changes.items():
        module = Experts()
        module.experts[0].requires_grad_(False)
        model = WRAPPERS["DDP"](module)

        for is_trainable in (False, True):  # DDP knows these parameters.
            module.experts[2].requires_grad_(is_trainable)
            model.exchange()

        change(module)
        with raises_naming(SetupError, name, "find_unused_parameters"):
            model.exchange()
