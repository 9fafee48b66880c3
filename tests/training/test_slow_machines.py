"""A machine that is far slower than the others, as a CPU beside GPUs is. Its delays are sleeps."""

import re
import sys
import time

import numpy as np
import pytest

from model import GPT
from optim import AccumAdamW
from tests.support.faults.peers import name_hosts
from tests.support.faults.speed import slow_forward
from tests.support.injection import inject, replacing

pytestmark = pytest.mark.extended


def report_evaluated_sequences():
    @replacing(GPT, "forward")
    def forward(original, gpt, idx, *args):
        is_probe = not gpt.wte.weight.requires_grad
        if not gpt.training and not is_probe:
            print("evaluates", len(idx), file=sys.stderr)
        return original(gpt, idx, *args)


def slow_optimizer(*, parameter_s):
    @replacing(AccumAdamW, "_step_")
    def step(original, optimizer, group, *args):
        time.sleep(parameter_s * len(group["params"]))
        return original(optimizer, group, *args)


def test_evaluation_is_split_by_the_shares_and_measures_the_same_loss(launcher):
    keys = ("train.backend=pytorchddp", "train.micro_batch_size=4", "train.n_steps=5", "log.eval_steps=3")
    run = launcher.run(*keys, "train.shares=[7,1]", n=2, first=inject(report_evaluated_sequences), code=0)

    fast, slow = (re.findall(r"evaluates (\d+)", stderr) for stderr in run.stderr)
    n_global_batches = 2 * 3  # of both splits
    assert fast == ["4", "4"] * n_global_batches  # The slow rank does not lower this one's micro-batch size.
    assert slow == ["1"] * n_global_batches
    np.testing.assert_allclose(run.losses, launcher.compare_with(*keys).losses, rtol=1e-5)


@pytest.mark.parametrize(
    "delay",
    [inject(slow_forward, sequence_s=0.2), inject(slow_optimizer, parameter_s=0.03)],
    ids=["forward", "optimizer"],
)
def test_every_log_names_the_machine_that_slows_the_run(launcher, tmp_path, delay):
    log_dirs = [tmp_path / "fast", tmp_path / "slow"]
    first = inject(name_hosts) + delay.on_rank(1)
    launcher.run("train.shares=auto", "train.n_steps=3", n=2, nodes=2, log_dirs=log_dirs, first=first, code=0)

    for log_dir in log_dirs:
        [log] = log_dir.glob("*/train.log")
        assert "faster without host1 (rank 1)" in log.read_text()
        assert "all ranks: 7, 1" in log.read_text()
