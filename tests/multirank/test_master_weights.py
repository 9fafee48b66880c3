"""An optimizer whose master weights undo the exchanges ends the run. A sound one never does."""

import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import DecentDP, DiLoCo
from optim import AccumAdamW
from tests.multirank.own_loop import WRAPPERS, loss_of, net, raises_naming, warns_once
from tests.multirank.workers import in_workers, run_workers

pytestmark = pytest.mark.extended

ADAMW = partial(torch.optim.AdamW, lr=0.01)
SGD = partial(torch.optim.SGD, lr=0.1)


class WithMasterWeights(torch.optim.Optimizer):
    def __init__(self, parameters, inner=ADAMW):
        super().__init__(parameters, {})
        self.masters = [p.detach().float().clone() for p in self.param_groups[0]["params"]]
        self.inner = inner(self.masters)

    @torch.no_grad()
    def step(self):
        parameters = self.param_groups[0]["params"]
        self.prepare(parameters)
        for p, master in zip(parameters, self.masters, strict=True):
            master.grad = p.grad.float()
        self.inner.step()
        self.write(parameters)

    def prepare(self, parameters):
        pass

    def write(self, parameters):
        torch._foreach_copy_(parameters, self.masters)

    @torch.no_grad()
    def copy_weights_back(self, *_):
        torch._foreach_copy_(self.masters, self.param_groups[0]["params"])


class WritingThroughData(WithMasterWeights):
    def write(self, parameters):
        for p, master in zip(parameters, self.masters, strict=True):
            p.data.copy_(master)


class CopyingBack(WithMasterWeights):
    def prepare(self, parameters):
        for p, master in zip(parameters, self.masters, strict=True):
            master.copy_(p.data.float())


class CompiledCopyingBack(WithMasterWeights):
    prepare = torch.compile(CopyingBack.prepare, backend="eager", fullgraph=True)


class WithOwnKernel(CopyingBack):
    """NumPy stands for a kernel whose reads and writes torch does not see."""

    def prepare(self, parameters):
        for p, master in zip(parameters, self.masters, strict=True):
            master.numpy()[:] = p.detach().numpy()

    def write(self, parameters):
        for p, master in zip(parameters, self.masters, strict=True):
            p.detach().numpy()[:] = master.numpy()


def with_hook(parameters, **options):
    optimizer = WithMasterWeights(parameters, **options)
    optimizer.register_step_pre_hook(WithMasterWeights.copy_weights_back)
    return optimizer


def train(model, optimizer, n_steps=32):
    model.attach(optimizer)
    for step in range(n_steps):
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()


def converge(build_optimizer, dtype=torch.float32):
    """Train on large batches with a target per rank, so that each update ends up undoing the exchange before it."""
    torch.manual_seed(0)
    model = DecentDP(nn.Linear(16, 16, bias=False, dtype=dtype))
    optimizer = build_optimizer(model.parameters())
    model.attach(optimizer)

    torch.manual_seed(dist.get_rank())
    target = torch.randn(16, 16, dtype=dtype)
    for _ in range(34):
        x = torch.randn(512, 16, dtype=dtype)
        optimizer.zero_grad()
        (model(x) - x @ target).square().sum(1).mean().backward()
        optimizer.step()
    model.wait()


OWN_WRAPPERS = [
    (DecentDP, torch.bfloat16),
    (partial(DiLoCo, every=10), torch.float32),
    (WRAPPERS["streaming"], torch.bfloat16),
]


@in_workers(2)
def test_optimizer_that_undoes_the_exchanges_is_refused_unless_it_copies_the_weights_back():
    for wrap, dtype in OWN_WRAPPERS:
        for kind in (WithMasterWeights, WritingThroughData):
            model = wrap(net().to(dtype))
            with raises_naming(ValueError, kind.__name__, "master weights"):
                train(model, kind(model.parameters()))

        model = wrap(net().to(dtype))
        with warnings.catch_warnings(action="error"):
            train(model, with_hook(model.parameters()))


@in_workers(2)
def test_master_weights_that_are_copied_back_pass_after_convergence():
    with warnings.catch_warnings(action="error", category=UserWarning):
        for build in (with_hook, CopyingBack, CompiledCopyingBack):
            for dtype in (torch.float32, torch.bfloat16):
                converge(partial(build, inner=SGD), dtype)


@in_workers(2)
def test_optimizer_that_cannot_be_inspected_only_gets_a_warning():
    with warns_once("master weights"):
        converge(partial(WithOwnKernel, inner=SGD))


@in_workers(2)
def test_optimizers_without_master_weights_pass_after_convergence():
    names = "SGD Adam AdamW Adamax NAdam RAdam RMSprop Adagrad Adadelta Adafactor ASGD Rprop Muon".split()
    with warnings.catch_warnings(action="error"):
        for kind in (AccumAdamW, *(getattr(torch.optim, name) for name in names)):
            converge(partial(kind, lr=0.1))


def train_with_master_weights_on_rank_1():
    converge(partial(WithMasterWeights, inner=SGD) if dist.get_rank() == 1 else SGD)


def test_refusal_on_one_rank_ends_the_others(launcher):
    with pytest.raises(AssertionError, match="rank 1 failed: WithMasterWeights writes"):
        run_workers(launcher, 2, train_with_master_weights_on_rank_1)
