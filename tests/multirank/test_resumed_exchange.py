"""Exchanges that are resumed while they are in flight, of all topologies and types."""

import copy
from typing import NamedTuple
from unittest.mock import patch

import torch
from torch import nn

from decent import DecentDP, World, exchange
from decent.codes import INT4
from decent.topology import BLOCK
from tests.multirank.workers import in_workers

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


def assert_same_bits(*runs):
    for run in runs:
        whole, ends = resume_from_each_step(run, run)
        assert [torch.equal(end, whole) for end in ends] == [True] * (N_STEPS - 1), run


@in_workers(3)
def test_resumed_exchanges_end_with_the_same_bits():
    assert_same_bits(Run("complete"), Run("ring"), Run("exp", torch.bfloat16))
    assert_same_bits(Run("exp", torch.int8), Run("ring", INT4), Run("ring", INT4, gossip_every=3))


@in_workers(4, 2)
def test_resumed_exchanges_of_nodes_end_with_the_same_bits():
    assert_same_bits(*(Run("alternating-exp-ring", *code) for code in ((None, 1), (INT4, 1), (torch.int8, 3))))
    assert_same_bits(Run("exp", torch.int8, gossip_every=2, island_size=2))


@in_workers(3)
def test_another_code_resumes_with_the_same_mean():
    for run, then in (
        (Run("exp"), Run("exp", torch.int8)),
        (Run("exp", torch.int8), Run("exp", INT4)),
        (Run("ring", INT4, gossip_every=3), Run("exp", INT4)),
        (Run("exp", gossip_every=3), Run("ring", INT4, gossip_every=3)),
    ):
        (whole, ends), mean = resume_from_each_step(run, then), World.from_env().mean
        for end in ends:
            torch.testing.assert_close(mean(end), mean(whole), atol=1e-6, rtol=0)
            # The largest updates are 0.04, so that widths make a range of about 0.25: a wrap would add half of it.
            assert (end - mean(whole)).abs().max() < 0.08


@in_workers(3)
def test_averages_do_not_depend_on_the_size_of_messages():
    for topology in ("ring", "exp"):  # pairs, and directed rounds
        ends = []
        for size in (2**18, BLOCK):
            torch.manual_seed(0)
            with patch.dict(exchange.MIN_CHUNK_NUMEL, gloo=size):
                model = DecentDP(nn.Linear(200, 200, bias=False), topology, comm_dtype=torch.int8)
                ends.append(train(model, 5))
                model.wait()
        assert torch.equal(*ends)
        assert not torch.equal(*World.from_env().all_gather(ends[0])[:2])
