"""examples/plain_gossip.py computes the same parameters as DecentDP, and learns."""

import re

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import DecentDP, build_topology
from examples import plain_gossip
from optim import AccumAdamW
from tests.multirank.workers import run_workers
from tests.support.dense import CLIP

TOPOLOGIES = ("complete", "ring", "exp", "alternating-exp-ring")
WORKERS_PER_NODE = 2


def train(wrapper, topology):
    torch.manual_seed(dist.get_rank())
    model = wrapper(nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)).double(), topology)
    optimizer = AccumAdamW(model.parameters(), lr=1e-2, accum_steps=3, compile=False)

    for inputs in torch.randn(8, 5, 4, dtype=torch.float64):
        model(inputs).square().sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        model.mix()
        optimizer.step()
        model.exchange()
        optimizer.zero_grad()

    parameters = [p.detach().clone() for p in model.parameters()]
    model.mix()
    return parameters


def compare_wrappers(names):
    for name in names:
        topology = build_topology(name, dist.get_world_size(), WORKERS_PER_NODE)
        torch.testing.assert_close(train(plain_gossip.PlainGossip, topology), train(DecentDP, name), rtol=0, atol=1e-12)


@pytest.mark.parametrize(("n_workers", "names"), [(8, TOPOLOGIES), (6, ["exp"])], ids=["all", "directed"])
def test_example_reaches_the_parameters_of_the_library(launcher, n_workers, names):
    run_workers(launcher, n_workers, compare_wrappers, names, local_world_size=WORKERS_PER_NODE)


def test_example_learns(launcher):
    run = launcher.run(n=2, train_py=plain_gossip.__file__, code=0)
    [prediction] = re.findall(r"predicts (\S+)", run.stdout[0])
    assert float(prediction) == pytest.approx(8, abs=0.5)  # An untrained model predicts about 0.
