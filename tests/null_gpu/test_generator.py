"""Dropout on a GPU draws from CUDA's generator. The host advances its offset, so that needs no kernel to run."""

import pytest
import torch

from tests.null_gpu.driver import A100
from tests.null_gpu.watch import train

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(600)]


def test_resumed_run_continues_with_the_dropout_masks_of_an_undisturbed_one(launcher, tmp_path):
    def generator_after(name, n_steps):
        train(launcher, tmp_path / name, [A100], "model.dropout=0.1", f"train.n_steps={n_steps}")
        [path] = (tmp_path / name).glob(f"*/ours/checkpoint/step-{n_steps:09d}/worker-*.pt")
        return torch.load(path, weights_only=True)["random"]["cuda"].tolist()

    undisturbed = generator_after("undisturbed", n_steps=8)
    assert generator_after("resumed", n_steps=5) != undisturbed
    assert generator_after("resumed", n_steps=8) == undisturbed

    [log] = (tmp_path / "resumed").glob("*/ours/train.log")
    assert "Resumed from" in log.read_text()
