"""The mean that `decent join` takes over slow links."""

from unittest.mock import patch

import pytest
import torch

from decent import World
from decent.join.worker import slow_mean
from decent.ranks.collectives import are_equal
from tests.multirank.workers import bytes_received, run_workers

pytestmark = pytest.mark.extended


def take_mean(shape, scale, in_float16):
    """Return the largest error relative to the largest value, and the bytes that this rank has received per value."""
    world = World.from_env()
    replicas = scale * torch.randn(world.world_size, *shape, generator=torch.Generator().manual_seed(0))
    weights = torch.arange(1.0, world.world_size + 1)
    expected = torch.einsum("i,i...->...", weights / weights.sum(), replicas)
    x = replicas[world.rank].clone()

    before = bytes_received()
    with patch.object(slow_mean, "PIECE_NUMEL", 30_000):
        slow_mean.mean_over_machines_(world, x, weights[world.rank].item(), in_float16=in_float16)
    n_bytes = bytes_received() - before

    assert are_equal([x])
    return ((x - expected).abs().max() / replicas.abs().max()).item(), n_bytes / x.numel()


def check_means():
    world = World.from_env()
    error, n_bytes = take_mean((150_001,), 1, in_float16=True)  # The last piece has empty shards.
    assert 1e-5 < error < 2**-10
    if world.local_world_size == 1:
        assert n_bytes == pytest.approx(4 * (world.world_size - 1) / world.world_size, rel=0.1)

    for shape, scale, in_float16 in [((30, 40), 1, False), ((), 1, False), ((1000,), 1e6, True)]:
        error, _ = take_mean(shape, scale, in_float16)
        assert error < 1e-6


@pytest.mark.linux
@pytest.mark.parametrize(("n", "per_machine"), [(5, 1), (4, 2)])
def test_all_ranks_get_the_same_weighted_mean_which_is_rounded_only_if_it_fits(launcher, n, per_machine):
    run_workers(launcher, n, check_means, local_world_size=per_machine)
