"""Means of moments that travel beside an exchange: exactly over all workers, or over neighbours."""

import pytest
import torch
from torch import nn

from decent import DecentDP, World, build_topology
from decent.rounding import mix_moments_
from tests.multirank.workers import run_workers

EVERY, STEPS = 4, 6


def average(topology):
    """Return two tensors that differ by worker, as each of some steps leaves them."""
    rank = World.from_env().rank
    model = DecentDP(nn.Linear(2, 2), topology)
    tensors = [torch.arange(10.0).view(2, 5) + rank**2, torch.full((3,), -float(rank))]
    model.average_also(lambda: tensors, EVERY)
    after = []
    for _ in range(STEPS):
        model.mix()
        after.append([t.clone() for t in tensors])
        model.exchange()
    return after


@pytest.mark.parametrize("topology", ["exp", "ring"])  # in each round of this ring, one worker exchanges with none
def test_each_part_becomes_its_mean_in_its_turn(launcher, topology):
    workers = run_workers(launcher, 3, average, topology)
    for first, mean in ((0, torch.arange(10.0) + 5 / 3), (1, torch.full((3,), -1.0))):
        by_step = [torch.stack([worker[step][first].flatten() for worker in workers]) for step in range(STEPS)]
        for step, values in enumerate(by_step):
            done = torch.zeros(len(mean), dtype=torch.bool)
            for turn in range(1, step + 1):
                done |= torch.isin(torch.arange(len(mean)), torch.arange(len(mean)).tensor_split(EVERY)[turn % EVERY])
            torch.testing.assert_close(values[:, done], mean[done].expand(3, -1), rtol=2**-7, atol=0)
            assert torch.equal(values[:, ~done], by_step[0][:, ~done])
        assert done.all()


MOMENTS = [(50, 70), (900,), (3, 7)]  # shapes; not all divide by the number of parts


def moments_of(rank):
    generator = torch.Generator().manual_seed(rank)
    return [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in MOMENTS]


def exchange_moments(topology, gossip_every):
    """Return the moments of a worker after some steps."""
    moments, model = moments_of(World.from_env().rank), DecentDP(nn.Linear(99, 99), topology, gossip_every=gossip_every)
    model.average_also(lambda: moments, EVERY, exact=False)
    for _ in range(STEPS):
        model.mix()
        model.exchange()
    model.mix()
    return moments


@pytest.mark.parametrize(
    ("n", "local", "topology", "gossip_every"),
    [(4, 4, "exp", 1), (3, 3, "exp", 6), (4, 2, "alternating-exp-ring", 2), (3, 3, "complete", 1)],
)
def test_moments_are_those_of_the_dense_simulation(launcher, n, local, topology, gossip_every):
    found = run_workers(launcher, n, exchange_moments, topology, gossip_every, local_world_size=local)
    expected = [moments_of(rank) for rank in range(n)]
    for step in range(1, STEPS + 1):
        mix_moments_(expected, build_topology(topology, n, local), step, EVERY, gossip_every)
    for ours, theirs in zip(found, expected, strict=True):
        for a, b in zip(ours, theirs, strict=True):
            torch.testing.assert_close(a, b, atol=1e-6, rtol=0)
