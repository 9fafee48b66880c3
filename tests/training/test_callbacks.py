"""Programs that pass their own functions to train.main() keep their results."""

import sys

import pytest
import torch

import train
from tests.support.injection import current_rank, inject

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


def train_with_callback_on_one_rank(rank):
    sys.exit(train.main(evaluate=train.evaluate if current_rank() == rank else None))


@pytest.mark.parametrize(("key", "rank"), [("train.backend=pytorchddp", 0), ("train.island_size=2", 1)])
def test_callback_may_be_passed_on_only_one_rank(launcher, key, rank):
    run = launcher.run(key, "train.timeout_s=20", n=2, first=inject(train_with_callback_on_one_rank, rank), code=0)
    assert run.losses == launcher.compare_with(key, n=2).losses
