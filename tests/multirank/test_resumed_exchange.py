"""Exchanges that are resumed while they are in flight, of all topologies and types."""

import copy
import functools
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch
from torch import nn

from decent import DecentDP, World, exchange
from decent.codes import INT4
from decent.topology import BLOCK
from tests.multirank.test_decent_dp import run_checks
from tests.multirank.workers import run_workers

N_STEPS = 11


class Run(NamedTuple):
    topology: str
    comm_dtype: torch.dtype | None = None
    gossip_every: int = 1
    island_size: int = 1

    def wrap(self):
        return DecentDP(nn.Linear(103, 103, bias=False), **self._asdict())


def train(model, until):
    """Change the worker's parameters at random, by less and less, until a step. Return a copy of them."""
    (p,), island = model.parameters(), World.from_env().rank // model.island_size
    for step in range(model.step, until):
        model.mix()
        with torch.no_grad():
            p += 1e-2 * 0.8**step * torch.randn(p.shape, generator=torch.Generator().manual_seed(100 * island + step))
        model.exchange()
    return p.detach().clone()


def resume_from_each_step(run, then):
    """Return the last parameters of an undisturbed run, and of the runs that `then` resumed from each of its steps."""
    whole, resumed = run.wrap(), then.wrap()
    ends = []
    for step in range(1, N_STEPS):
        train(whole, step)
        parameters, in_flight = copy.deepcopy((whole.module.state_dict(), whole.in_flight()))
        resumed.module.load_state_dict(parameters)
        resumed.resume_exchange(in_flight)
        ends.append(train(resumed, N_STEPS))
    return train(whole, N_STEPS), ends


RUNS = {
    (3, 3): [
        *(Run("complete"), Run("ring"), Run("exp", torch.bfloat16)),
        *(Run("exp", torch.int8), Run("ring", INT4), Run("ring", INT4, gossip_every=3)),
    ],
    (4, 2): [
        Run("alternating-exp-ring"),
        Run("alternating-exp-ring", INT4),
        Run("alternating-exp-ring", torch.int8, gossip_every=3),
        Run("exp", torch.int8, gossip_every=2, island_size=2),
    ],
}
CHANGES = [
    (Run("exp"), Run("exp", torch.int8)),
    (Run("exp", torch.int8), Run("exp", INT4)),
    (Run("ring", INT4, gossip_every=3), Run("exp", INT4)),
    (Run("exp", gossip_every=3), Run("ring", INT4, gossip_every=3)),
]


@functools.cache
def launch(launcher, world):
    """Results of each rank, by run."""
    runs = [(run, run) for run in RUNS[world]] + (CHANGES if world == (3, 3) else [])
    checks = [(resume_from_each_step, *pair) for pair in runs]
    by_rank = run_workers(launcher, world[0], run_checks, checks, local_world_size=world[1])
    return {pair: [results[i] for results in by_rank] for i, pair in enumerate(runs)}


@pytest.mark.parametrize(("world", "run"), [(world, run) for world, runs in RUNS.items() for run in runs])
def test_resumed_exchanges_end_with_the_same_bits(launcher, world, run):
    for whole, ends in launch(launcher, world)[run, run]:
        assert [torch.equal(end, whole) for end in ends] == [True] * len(ends)


@pytest.mark.parametrize(("run", "then"), CHANGES)
def test_another_code_resumes_with_the_same_mean(launcher, run, then):
    wholes, ends = zip(*launch(launcher, (3, 3))[run, then], strict=True)
    mean = torch.stack(wholes).mean(0)
    for workers in zip(*ends, strict=True):
        torch.testing.assert_close(torch.stack(workers).mean(0), mean, atol=1e-6, rtol=0)
        # The largest updates are 0.04, so that widths make a range of about 0.25: half of it is what a wrap would add.
        assert (torch.stack(workers) - mean).abs().max() < 0.08


def train_in_chunks(chunk):
    """Return what a worker ends with whose messages have so many parameters."""
    with patch.dict(exchange.MESSAGE, gloo=chunk):
        model = DecentDP(nn.Linear(200, 200, bias=False), "exp", comm_dtype=torch.int8)
        return train(model, 5)


@pytest.mark.parametrize("n", [2, 3])  # pairs, and directed rounds
def test_averages_do_not_depend_on_the_size_of_messages(launcher, n):
    whole, chunks = (run_workers(launcher, n, train_in_chunks, chunk) for chunk in (2**18, BLOCK))
    assert all(torch.equal(a, b) for a, b in zip(whole, chunks, strict=True))
    assert not torch.equal(*whole[:2])
