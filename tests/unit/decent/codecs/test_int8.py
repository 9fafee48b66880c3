"""int8 quantization in one process: its arithmetic, and the guarantee that no code ever wraps around."""

from itertools import product

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import build_topology
from decent.codecs.int8 import REACH, AbsmaxInt8, factor_mixing_matrix, on_grid, plan_modulo
from decent.simulate import mixing
from decent.topology import BLOCK, TOPOLOGIES, plan_group

WORLDS = [("exp", 2, 2), ("exp", 8, 8), ("exp", 3, 3), ("exp", 6, 2), ("ring", 3, 3), ("ring", 8, 8)]
WORLDS += [("alternating-exp-ring", *nodes) for nodes in ((4, 1), (8, 2), (6, 1), (6, 2), (9, 3), (10, 2))]
WORLDS += [("exp", 16, 4)]
WORLDS += [(name, 8, 4) for name in TOPOLOGIES if name != "complete" and not build_topology(name, 8, 4).general_rounds]


@st.composite
def updates(draw):
    """Draw, for each step: the update size, the fraction of parameters that change, and whether all workers agree."""
    quiet = draw(st.integers(0, 30))  # steps before something jumps
    sizes = st.sampled_from([0.0, 1e-8, 1e-4, 1e-3, 2e-3, 0.1, 10.0])
    step = st.tuples(sizes, st.sampled_from([0.001, 0.1, 1.0]), st.booleans())
    return [(1e-4, 1.0, False)] * quiet + draw(st.lists(step, min_size=1, max_size=30))


@pytest.mark.extended
@settings(max_examples=60)
@given(st.sampled_from(WORLDS), st.integers(1, 3), updates(), st.integers(0, 2**32))
def test_no_element_wraps_whatever_the_updates(world, gossip_every, steps, seed):
    """The simulation asserts it in every round."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(8 * BLOCK, generator=generator).repeat(world[1], 1)
    mix_, mean = mixing([x], build_topology(*world), torch.int8, gossip_every), x.double().mean(0)
    for step, (size, share, alike) in enumerate(steps):
        u = size * torch.randn(x.shape, generator=generator) * (torch.rand(x.shape, generator=generator) < share)
        u = u[:1].expand_as(x) if alike else u
        x += u
        mean += u.double().mean(0)
        mix_([x], step)
    torch.testing.assert_close(x.double().mean(0), mean, atol=3e-5, rtol=0)  # roundings of float32, of values up to 40


@pytest.mark.extended
@pytest.mark.parametrize("world", [(6, 2), (9, 3), (10, 2), (14, 2), (20, 4, 2)], ids=str)
def test_worst_updates_come_close_to_the_range_on_an_odd_number_of_nodes_but_do_not_wrap(world):
    """Each parameter gets the signs that drive one worker furthest from its peer. The simulation asserts the range."""
    topology = build_topology("alternating-exp-ring", *world)
    n = topology.world_size
    n_steps = 6 * topology.period
    islands = np.kron(np.eye(n // topology.island_size), np.full((topology.island_size,) * 2, 1 / topology.island_size))

    updates = torch.zeros(n_steps + topology.period, n, topology.smallest_part)
    largest_distance = 0.0
    for column, (last_step, rank) in enumerate(product(range(n_steps, len(updates)), range(n))):
        peer = plan_group(topology, last_step, rank).receive_from
        if peer is None:
            continue

        collective, _ = factor_mixing_matrix(topology, last_step)
        influence = collective[rank] - collective[peer]
        distance = 0.0
        for step in range(last_step, 0, -1):
            updates[step, :, column] = torch.from_numpy(np.sign(influence @ islands))
            distance += np.abs(influence @ islands).sum()
            influence = influence @ topology.matrix(step - 1)
        largest_distance = max(largest_distance, distance)
    assert largest_distance > 0.8 * REACH * plan_modulo(topology).cell

    x = torch.zeros_like(updates[0])
    mix_ = mixing([x], topology, torch.int8)
    for step, update in enumerate(updates):
        x += update
        mix_([x], step)


class AsIfOnGPU(torch.Tensor):
    is_cuda = True


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_bounds_on_a_gpu_are_those_on_a_cpu(dtype):
    torch.manual_seed(0)
    x, last = torch.randn(2, 6, BLOCK, dtype=dtype)
    x[0] = last[0] = 0
    x[1:4, 5] = torch.tensor([-100, -torch.inf, torch.nan], dtype=dtype)
    grid = plan_modulo(build_topology("exp", 4, 4))

    on_cpu = grid.bound(x.view(-1), last.view(-1), torch.zeros(6))
    on_gpu = grid.bound(x.view(-1).as_subclass(AsIfOnGPU), last.view(-1), torch.zeros(6))
    torch.testing.assert_close(on_gpu.as_subclass(torch.Tensor), on_cpu, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("comm_dtype", [torch.bfloat16, torch.int8])
@pytest.mark.parametrize("world", [("exp", 3, 3), ("ring", 3, 3), ("alternating-exp-ring", 4, 2)])
def test_rounded_averages_keep_mean_and_reach_consensus(world, comm_dtype):
    start = torch.randn(world[1], BLOCK, generator=torch.Generator().manual_seed(0))
    x = torch.zeros_like(start)  # equal for all workers
    mix_ = mixing([x], build_topology(*world), comm_dtype)
    x += start
    for step in range(100):
        mix_([x], step)
    # Values of about 1, in float32: one rounding is 6e-8 and they add up to a random walk. One of bfloat16 is 2e-3.
    torch.testing.assert_close(x.double().mean(0), start.double().mean(0), atol=4e-6, rtol=0)
    assert (x - x.mean(0)).norm() < 0.01 * (start - start.mean(0)).norm()


def test_worst_case_updates_use_nearly_the_whole_int8_range():
    """The bound of the proof is tight, so the scale is no coarser than necessary."""
    topology, last = build_topology("exp", 8, 8), 20
    modulo = plan_modulo(topology)
    peer = 1 << last % 3

    # For each age, find the largest update within the bound that pushes worker 0 and its peer apart.
    collective, _ = factor_mixing_matrix(topology, last)
    d = collective[0] - collective[peer]
    pushes = []
    for age in range(last + 1):
        pushes.append(torch.from_numpy(d).sign().float() / modulo.memory**age)
        d = d @ topology.matrix(last - age - 1)

    x = torch.zeros(8, BLOCK)
    mix_ = mixing([x], topology, torch.int8)
    for step in range(last):
        x += 1e-3 * pushes[last - step][:, None]
        mix_([x], step)
    x += 1e-3 * pushes[0][:, None]
    scale = modulo.cell * 1e-3
    assert 0.9 * REACH * scale < (x[0] - x[peer]).abs().max() <= REACH * scale


def test_codes_recover_the_exact_difference_of_grid_points():
    generator, modulo = torch.Generator().manual_seed(0), plan_modulo(build_topology("exp", 2, 2))
    x = torch.randn(64 * BLOCK, generator=generator)
    y = x + 1e-3 * torch.randn(x.shape, generator=generator)
    scale = ((x - y).view(-1, BLOCK).abs().amax(1) / (REACH - 0.2))[None]
    codes, a, b = [modulo.encode(z, scale) for z in (x, y)], torch.empty_like(x), torch.empty_like(x)
    assert codes[0].nbytes == x.numel()
    modulo.average(x, codes[0], codes[1], scale, 0.5, out=a)
    modulo.average(y, codes[1], codes[0], scale, 0.5, out=b)
    torch.testing.assert_close(a, x + (on_grid(y, scale[0]) - on_grid(x, scale[0])) / 2, atol=1e-6, rtol=0)
    torch.testing.assert_close(a + b, x + y, atol=1e-6, rtol=0)


@given(st.integers(0, 2**32), st.sampled_from([1e-12, 1e-3, 1e6]))
def test_momentum_quantization_error_is_relative_to_the_group_maximum(seed, size):
    x, codec = size * torch.randn(BLOCK, generator=torch.Generator().manual_seed(seed)), AbsmaxInt8()
    x[:128] = 0
    sent = codec.encode(x)
    assert sent.nbytes <= 1.02 * len(x)
    largest = x.view(-1, 128).abs().amax(1).repeat_interleave(128)
    assert ((codec.decode(sent) - x).abs() <= largest / 250).all()


def test_scale_follows_from_the_mixing_matrices():
    # Two workers differ by both updates, 2 m, and by the previous round's rounding errors, at most its scale.
    modulo = plan_modulo(build_topology("exp", 2, 2))
    assert modulo.cell == pytest.approx(2 / (127 - 1 / 8 - 1 / modulo.memory), abs=1e-6)


def test_slow_topology_is_refused_with_what_would_work():
    with pytest.raises(ValueError, match=r'"ring".* 100 .*"bfloat16"'):
        plan_modulo(build_topology("ring", 100, 10))
