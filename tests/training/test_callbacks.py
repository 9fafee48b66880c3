"""Programs with functions or backward passes of their own keep their results, although train.py saves memory."""

import sys

import pytest
import torch

import train
from decent import AllReduceDP
from tests.support.injection import before_call, current_rank, inject, replacing

pytestmark = pytest.mark.extended


def train_and_compare_gradients():
    def evaluate(run, log, model, dataset, autocast, done):
        gradients = []
        for x, y in dataset.batches("train", range(2), slice(4), 4, device=run.world.device):
            with model.no_sync():
                _, loss = model(x, y)
                loss.backward()
            gradients.append(model.module.wte.weight.grad)
            model.zero_grad()

        assert not torch.equal(*gradients)
        return train.evaluate(run, log, model, dataset, autocast, done)

    sys.exit(train.main(evaluate=evaluate))


def test_evaluation_may_keep_a_gradient_beyond_zero_grad(launcher):
    launcher.run("train.backend=pytorchddp", n=2, first=inject(train_and_compare_gradients), code=0)


def own_pass(model, x, y):
    model(x, y)[1].backward()


def require_separate_gradients(model, x, y, *, run_pass):
    """Keep the local gradients of a batch's halves beyond zero_grad(), as gradient surgery does."""
    gradients = []
    for half in zip(x.chunk(2), y.chunk(2), strict=True):
        with model.no_sync():
            run_pass(model, *half)
        gradients.append(model.module.wte.weight.grad)
        model.zero_grad()
    assert not torch.equal(*gradients)


def compare_before_our_passes():
    @replacing(train, "forward_and_backward")
    def step(original, model, x, y, *args):
        require_separate_gradients(model, x, y, run_pass=own_pass)
        return original(model, x, y, *args)


def compare_by_calling_our_passes():
    @replacing(train, "forward_and_backward")
    def step(original, model, x, y, *args):
        require_separate_gradients(model, x, y, run_pass=lambda *batch: original(*batch, *args))
        return original(model, x, y, *args)


def compare_inside_our_first_pass():
    @before_call(1, train, "forward_and_backward")
    def add_hook(model, *_):
        def compare(_model, batch):
            hook.remove()
            require_separate_gradients(model, *batch, run_pass=own_pass)

        hook = model.register_forward_pre_hook(compare)


@pytest.mark.parametrize("key", ["train.backend=pytorchddp", "train.island_size=2"])
@pytest.mark.parametrize(
    "edit", [compare_before_our_passes, compare_by_calling_our_passes, compare_inside_our_first_pass]
)
def test_own_passes_may_keep_a_gradient_beyond_zero_grad(launcher, edit, key):
    keys = (key, "train.micro_batch_size=2")
    run = launcher.run(*keys, n=2, first=inject(edit) + inject(run_main), code=0)
    assert run.losses == launcher.compare_with(*keys, n=2).losses


def run_main():
    sys.exit(train.main())


def require_one_copy_of_the_gradients():
    addresses = set()

    @replacing(AllReduceDP, "forward")
    def forward(original, model, *batch):
        gradient = model.module.wte.weight.grad
        if gradient is not None:  # The first micro-batch has left it.
            addresses.add(gradient.data_ptr())
        return original(model, *batch)

    @replacing(AllReduceDP, "mix")
    def mix(original, model):
        assert addresses == {model.module.wte.weight.grad.data_ptr()}
        original(model)


@pytest.mark.parametrize("key", ["train.backend=pytorchddp", "train.island_size=2"])
def test_our_passes_accumulate_in_the_buckets(launcher, key):
    launcher.run(key, "train.micro_batch_size=2", n=2, first=inject(require_one_copy_of_the_gradients), code=0)


def train_with_callback_on_one_rank(rank):
    sys.exit(train.main(evaluate=train.evaluate if current_rank() == rank else None))


@pytest.mark.parametrize(("key", "rank"), [("train.backend=pytorchddp", 0), ("train.island_size=2", 1)])
def test_callback_may_be_passed_on_only_one_rank(launcher, key, rank):
    run = launcher.run(key, "train.timeout_s=20", n=2, first=inject(train_with_callback_on_one_rank, rank), code=0)
    assert run.losses == launcher.compare_with(key, n=2).losses
