"""Programs that pass their own functions to train.main() keep their results."""

import sys

import pytest
import torch

import train
from tests.support.injection import inject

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
