"""Real workers with mixing matrices of a user's own, against NumPy and the dense simulation."""

import copy
import os
from functools import partial
from itertools import product
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import DecentDP, World
from decent.codecs.base import Cast, Staged
from decent.gossip import exchange
from decent.gossip.autotune import CodecChooser
from decent.simulate import simulate
from decent.topology import BLOCK, TOPOLOGIES
from decent.transport import channel, link_speed, links
from decent.transport.channel import NeighborSwap
from decent.transport.link_speed import Follower
from decent.transport.tuner import Tuner
from optim.muon import Muon
from tests.multirank.workers import bytes_received, in_workers, run_workers
from tests.support.dense_codecs import mix_moments_
from tests.support.graphs import directed_graph, draw_matrix, matrix_of, mixed_period, random_groups, shift, static_ring
from tests.support.replicas import train

SIZE = 24 * BLOCK - 5
SMALL_CHUNKS = patch.dict(exchange.MIN_CHUNK_NUMEL, gloo=BLOCK)


def wrap(topology, size=SIZE, **options):
    return DecentDP(nn.ParameterList([torch.zeros(size)]), topology, **options)


def assert_equals_numpy(given, matrices, **options):
    """Add other values on each island in every step, for two periods."""
    model = wrap(given, **options)
    [p] = model.parameters()
    island = dist.get_rank() // model.island_size

    x = np.zeros((len(matrices[0]), SIZE))
    for step in range(1 + 2 * len(matrices)):
        updates = np.random.default_rng(step).standard_normal(x.shape)
        x = matrices[step % len(matrices)] @ x + updates
        model.mix()
        p.data += torch.from_numpy(updates[island])
        model.exchange()

    model.wait()
    np.testing.assert_allclose(p.detach(), x[island], rtol=0, atol=1e-5)


@SMALL_CHUNKS
def compare_drawn_matrices(island_size):
    n = dist.get_world_size() // island_size
    matrices = [draw_matrix(n, np.random.default_rng(seed)) for seed in range(6)] + [shift(n, 1)]
    assert_equals_numpy(matrices, matrices, island_size=island_size)


@pytest.mark.parametrize(
    ("n", "node_size", "island_size"),
    [(4, 2, 1), *(pytest.param(*world, marks=pytest.mark.extended) for world in [(5, 1, 1), (6, 2, 2), (6, 1, 2)])],
)
def test_workers_equal_numpy_on_drawn_matrices(launcher, n, node_size, island_size):
    run_workers(launcher, n, compare_drawn_matrices, island_size, local_world_size=node_size)


@pytest.mark.extended
@in_workers(6, 3)
def test_workers_equal_numpy_on_groups_of_any_shape():
    on_two_nodes = [[0, 1, 3, 4] if rank % 3 < 2 else [2, 5] for rank in range(6)]
    overlapping = [[rank - 1, rank, (rank + 1) % 6] for rank in range(6)]
    without_itself = [[(rank + 1) % 6, (rank + 2) % 6] for rank in range(6)]

    matrices = [matrix_of(on_two_nodes), *static_ring(6), matrix_of(without_itself)]
    assert_equals_numpy([on_two_nodes, overlapping, without_itself], matrices)


# Long periods.


@pytest.mark.extended
@in_workers(6)
def test_random_groups_equal_numpy_and_open_no_more_files_than_pairs():
    def count_files():
        return len(os.listdir("/proc/self/fd"))

    groups = random_groups(6, size=3, period=30)
    at_start = count_files()
    models = [wrap("ring")]
    with_pairs = count_files()
    models.append(wrap(groups))
    assert count_files() - with_pairs <= with_pairs - at_start

    with patch.object(channel, "_GLOO_RING_NUMEL", 3000):
        assert_equals_numpy(groups[:8], [matrix_of(round_) for round_ in groups[:8]])


@pytest.mark.extended
@in_workers(6)
def test_ring_of_messages_trains_like_a_process_group_with_every_codec_and_unequal_batches():
    groups = random_groups(6, size=3, period=8)
    for comm_dtype in ("bfloat16", "int8", "int1"):
        options = {"comm_dtype": comm_dtype, "shares": (1, 2, 3, 4, 5, 6), "size": 1}  # int8 has 6 bounds.
        ring = wrap(groups, **options)
        with patch.object(links, "MAX_ALL_REDUCE_GROUPS", 8):
            grouped = wrap(groups, **options)
        assert len(ring._exchange._channel._process_groups) == 1 < len(grouped._exchange._channel._process_groups)

        torch.testing.assert_close(train(ring, 9), train(grouped, 9))
        ring.wait()
        grouped.wait()
        assert ring.traffic.sent_bytes == grouped.traffic.sent_bytes

    few_values = torch.tensor([dist.get_rank(), -dist.get_rank()])
    group = ring.topology.group(0, dist.get_rank())
    ring._exchange._channel.all_reduce_(few_values, group, dist.ReduceOp.MAX)
    assert few_values.tolist() == [max(group), -min(group)]


@pytest.mark.extended
@in_workers(2)
def test_traffic_at_the_start_does_not_grow_with_the_period():
    def count_bytes(period):
        rounds = [(1 - weight) * np.eye(2) + weight * shift(2, 1) for weight in np.linspace(0.1, 0.4, period)]
        before = bytes_received()
        with patch.object(link_speed, "BANDWIDTH_BOUND_S", np.inf):  # A busy machine must not end the probe early.
            wrap(rounds, fragments="auto")
        return bytes_received() - before

    assert count_bytes(period=300) < 1.2 * count_bytes(period=30)


@pytest.mark.extended
@in_workers(4)
def test_auto_avoids_int1_on_a_long_period_of_pairs():
    pairs = random_groups(4, size=2, period=30)
    with patch.object(CodecChooser, "_choose_codec", return_value=torch.int1):  # as on a slow link
        for period, expected in ((10, torch.int1), (30, torch.int8)):
            model = wrap(pairs[:period], comm_dtype="auto")
            train(model, 3)
            assert model.comm_dtype == expected


# Everything at once: bfloat16, fragments, islands, and Muon's momentum.

N_STEPS = 18
MOMENTS_EVERY = 15  # Three fragments of the momentum and two of the parameters pair up each round with most others.


def make_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(96, 200, bias=False), nn.Tanh(), nn.Linear(200, 96, bias=False)).double()


def make_muon(module):
    return Muon([{"params": list(module.parameters()), "hidden": True}], lr=1e-2)


def backward(module, rank, step):
    x = torch.randn(8, 96, generator=torch.Generator().manual_seed(100 * step + rank), dtype=torch.float64)
    (module(x) - x.roll(1, 1)).square().mean().backward()


def start_muon_run(island_size):
    n_islands = dist.get_world_size() // island_size
    model = DecentDP(make_net(), mixed_period(n_islands), comm_dtype="bfloat16", fragments=2, island_size=island_size)
    optimizer = make_muon(model)
    model.average_also(optimizer.first_moments, MOMENTS_EVERY)
    model.attach(optimizer)
    return model, optimizer


def train_with_muon(model, optimizer, until):
    for step in range(model.step, until):
        optimizer.zero_grad()
        backward(model, dist.get_rank(), step)
        optimizer.step()
    model.wait()
    return [p.detach().clone() for p in model.parameters()]


@SMALL_CHUNKS
def train_and_resume(island_size):
    model, optimizer = start_muon_run(island_size)
    states = []
    for step in range(6, 11):  # One of these has each round in flight.
        train_with_muon(model, optimizer, step)
        states.append(copy.deepcopy((model.training_state(), optimizer.state_dict())))
    final = train_with_muon(model, optimizer, N_STEPS)

    resumed, optimizer = start_muon_run(island_size)
    for model_state, optimizer_state in states:
        optimizer.load_state_dict(optimizer_state)
        resumed.load_training_state(model_state)
        assert all(map(torch.equal, train_with_muon(resumed, optimizer, N_STEPS), final, strict=True))
    return model.topology, final


@pytest.mark.extended
@pytest.mark.parametrize(("n", "node_size", "island_size"), [(4, 1, 1), (4, 2, 1), (8, 2, 2)])
def test_mixed_period_equals_the_simulation_and_resumes_bitwise(launcher, n, node_size, island_size):
    results = run_workers(launcher, n, train_and_resume, island_size, local_world_size=node_size, timeout_s=240)
    topology, _ = results[0]
    modules = [make_net() for _ in range(n)]
    optimizers = [make_muon(module) for module in modules]

    def mix_momentum_and_backward(module, rank, step):
        if rank == 0 and step > 0:
            mix_moments_([optimizer.first_moments() for optimizer in optimizers], topology, step, MOMENTS_EVERY, 2)
        backward(module, rank, step)

    options = {"n_steps": N_STEPS, "comm_dtype": "bfloat16", "fragments": 2}
    simulate(modules, optimizers, topology, mix_momentum_and_backward, **options)
    for module, (_, final) in zip(modules, results, strict=True):
        torch.testing.assert_close(final, list(module.parameters()), rtol=0, atol=1e-9)


@pytest.mark.extended
@in_workers(4)
def test_general_plan_holds_a_fixed_number_of_chunks_per_neighbor():
    changes = []

    def counting(method, change):
        return lambda *args, **kwargs: changes.append(change) or method(*args, **kwargs)

    with SMALL_CHUNKS:
        model = wrap(static_ring(4), size=100 * BLOCK)
        counted = {"__init__": counting(NeighborSwap.__init__, 1), "wait": counting(NeighborSwap.wait, -1)}
        with patch.multiple(NeighborSwap, **counted):
            model.exchange()
            model.mix()

    assert changes.count(1) == 100
    assert 1 < np.cumsum(changes).max() == exchange.CHUNKS_PER_NEIGHBOR["gloo"] < 100
    assert model.traffic.sent_bytes == 2 * 4 * 100 * BLOCK


@pytest.mark.extended
@in_workers(4)
def test_auto_sends_bfloat16_and_keeps_the_mean_while_it_follows_the_link():
    adopt = Tuner._adopt

    def adopt_two(self, choice, compute_s):
        return adopt(self, choice._replace(fragments=2), compute_s)

    # The link is measured, but the choices are fixed: on a busy machine, they would leave almost nothing to send.
    with patch.object(Tuner, "_adopt", adopt_two), patch.object(Follower, "follow", return_value=3):
        model = wrap(mixed_period(4), comm_dtype="auto", fragments="auto")
        final = train(model, 40)  # The first choice, and two windows of timings.
    assert (model.comm_dtype, model.fragments) == (torch.bfloat16, 3)

    unmixed = train(wrap(np.eye(4)), 40)
    mean = World.from_env().mean
    torch.testing.assert_close(mean(final), mean(unmixed), rtol=0, atol=1e-6)
    assert (final - mean(final)).norm() < 0.2 * (unmixed - mean(unmixed)).norm()


@pytest.mark.extended
@in_workers(4)
def test_matrix_of_groups_trains_like_those_groups_with_every_codec_and_unequal_batches():
    for name, comm_dtype in product(("ring", "exp"), ("bfloat16", "int8", "int1")):
        options = {"comm_dtype": comm_dtype, "shares": (1, 2, 3, 4)}
        equal = wrap(name).topology
        matrices = [equal.matrix(round_) for round_ in range(equal.period)]
        assert torch.equal(train(wrap(matrices, **options), 5), train(wrap(name, **options), 5))


@pytest.mark.extended
@in_workers(4)
def test_codec_state_of_one_matrix_is_not_used_for_another():
    pairs, other_pairs = (matrix_of([(rank, rank ^ hop) for rank in range(4)]) for hop in (1, 2))
    kinds = [wrap(w, comm_dtype="int1").in_flight()["kind"] for w in (pairs, pairs.astype(np.float32), other_pairs)]
    assert kinds[0] == kinds[1] != kinds[2]


class OnGrid(Cast):
    """Takes its scale from the side information."""

    def stage(self, x, fragment, chunk_size, *, repeats):
        return Staged(x, torch.empty_like(x), side_info=torch.full((1, len(x) // BLOCK, 1), 1024.0))

    def encode(self, x, scales):
        return (x.view(-1, BLOCK) * scales[0]).flatten()

    def average(self, x, sent, received, scales, weight, out):
        torch.add(x, ((received - sent).view(-1, BLOCK) / scales[0]).flatten(), alpha=weight, out=out)


@pytest.mark.extended
@in_workers(4)
def test_codec_gets_its_side_information_in_a_general_round():
    with SMALL_CHUNKS:
        model = wrap(static_ring(4))
        model._exchange.codec = OnGrid()
        on_grid, plain = train(model, 4), wrap(static_ring(4))
        torch.testing.assert_close(on_grid, train(plain, 4))
        plain.wait()  # The exchange in flight reads the chunk size.
        model.wait()


class WithHandshake(Cast):
    needs_handshake = True


@in_workers(4)
def test_all_ranks_refuse_what_cannot_train():
    rank = dist.get_rank()
    [ring] = static_ring(4)
    TOPOLOGIES["unseeded"] = lambda *_: [[(i, i ^ (1 + rank // 2)) for i in range(4)]]
    TOPOLOGIES["failing"] = lambda *_: {0: ring, 1: ring, 2: ring}[rank]
    model = wrap(ring)
    train(model, 2)

    for message, misuse in [
        (r"rank 2 .*round 0: W\[0, 1\] is 0, but 0.5 on rank 0", partial(wrap, "unseeded")),
        (r"rank 3 .*round 1: W\[0, 0\]", partial(wrap, [ring, directed_graph(4)[0] if rank == 3 else ring])),
        ("rank 1 .* 2 rounds, but 1", partial(wrap, [ring] * (1 + rank % 2))),
        ("rank 1 .*round 0: row 0", partial(wrap, ring * (1 + rank % 2))),
        ("rank 3 ", partial(wrap, "failing")),
        ("rank 1 has topology = exp", partial(wrap, "exp" if rank else ring)),
        ("^topology .*round 0: column 0", partial(wrap, [[0, i] for i in range(4)])),
        ('"int8".*"bfloat16"', partial(wrap, ring, comm_dtype=torch.int8)),
        ('"int1".*"bfloat16"', partial(wrap, directed_graph(4), comm_dtype="int1")),
        ("disjoint groups", partial(setattr, model._exchange, "codec", WithHandshake())),
        ("unequal batch sizes", partial(wrap, ring, shares=(1, 1, 1, 2))),
        ("unequal batch sizes", partial(model.weigh, (1, 1, 1, 2))),
    ]:
        with pytest.raises(ValueError, match=message):
            misuse()

    assert torch.equal(train(model, 4), train(wrap(ring), 4))  # The refusal of weigh() has changed nothing.


@pytest.mark.extended
@in_workers(4)
def test_ranks_whose_weights_differ_by_rounding_take_those_of_rank_0():
    [ring] = static_ring(4)
    with_faint_edges = ring + 1e-7 * dist.get_rank() * (shift(4, 2) - np.eye(4))
    assert_equals_numpy(with_faint_edges, [ring])
