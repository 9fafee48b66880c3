"""A machine that is far slower than the others, as a CPU beside GPUs is. Its delays are sleeps."""

import re

import numpy as np
import pytest

from tests.support.faults import on_rank, slow_forward

pytestmark = pytest.mark.extended

NAME_HOSTS = 'import os, socket\nsocket.gethostname = lambda: "host" + os.environ["RANK"]\n'

REPORT_EVALUATED_SEQUENCES = """
import sys, model
def forward(self, idx, *args, original=model.GPT.forward):
    if not self.training:
        print("evaluates", len(idx), file=sys.stderr)
    return original(self, idx, *args)
model.GPT.forward = forward
"""


def slow_optimizer(seconds):
    return f"""
import time, optim
def step(self, *args, original=optim.AccumAdamW._step_):
    time.sleep({seconds} * len(args[0]["params"]))
    return original(self, *args)
optim.AccumAdamW._step_ = step
"""


def test_evaluation_is_split_by_the_shares_and_measures_the_same_loss(launcher):
    keys = ("train.backend=pytorchddp", "train.micro_batch_size=4", "train.n_steps=5", "log.eval_steps=3")
    run = launcher.run(*keys, "train.shares=[7,1]", n=2, first=REPORT_EVALUATED_SEQUENCES, code=0)

    fast, slow = (re.findall(r"evaluates (\d+)", errors) for errors in run.errors)
    n_global_batches = 2 * 3  # of both splits
    assert fast == ["4", "4"] * n_global_batches  # The slow rank does not lower this one's micro-batch size.
    assert slow == ["1"] * n_global_batches
    np.testing.assert_allclose(run.losses, launcher.compare_with(*keys).losses, rtol=1e-5)


@pytest.mark.parametrize("delay", [slow_forward(sequence_s=0.2), slow_optimizer(0.03)], ids=["forward", "optimizer"])
def test_every_log_names_the_machine_that_slows_the_run(launcher, tmp_path, delay):
    log_dirs = [tmp_path / "fast", tmp_path / "slow"]
    first = NAME_HOSTS + on_rank(1, delay)
    launcher.run("train.shares=auto", "train.n_steps=3", n=2, nodes=2, log_dirs=log_dirs, first=first, code=0)

    for log_dir in log_dirs:
        [log] = log_dir.glob("*/train.log")
        assert "faster without host1 (rank 1)" in log.read_text()
        assert "all ranks: 7, 1" in log.read_text()
