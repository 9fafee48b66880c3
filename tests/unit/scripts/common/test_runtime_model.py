"""scripts/common/runtime_model.py: invariants of the prediction, and its error against measurements."""

import time
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import build_topology
from decent.topology import plan_group
from scripts.common.runtime_model import Cluster, Method, Work, choose_every, end_times, predict, ring_volume

AER = "alternating-exp-ring"
TOPOLOGIES = ("complete", "exp", "ring", AER)
METHODS = {
    "no communication": Method(),
    "DDP": Method(4),
    "DDP, 4 MB buckets": Method(4, bucket_bytes=4 * 2**20),
    "DDP, float16 gradients": Method(4, itemsize=2, bucket_bytes=4 * 2**20),
    "PostLocalSGD, every 8 steps": Method(every=8),
    "exp": Method(1, 1, "exp"),
    "exp, bfloat16": Method(1, 1, "exp", itemsize=2),
    "exp, int8": Method(1, 1, "exp", itemsize=1),
    "alternating-exp-ring, int8": Method(1, 1, AER, itemsize=1),
}
CLUSTERS = [(4, 1, 1140), (4, 1, 300), (4, 1, 100)]  # nodes, workers on each, Mbit/s
LOOPBACK = 545e6  # bytes per second of an all-reduce by four workers without limits

# Milliseconds per step on each of CLUSTERS, measured in two series with `scripts/netlab.py compare`. They are recorded
# here because the constants in the tests below, such as the optimizers' times, belong to these very runs.
LIMITED_LINKS_MS = [
    {
        "no communication": [390, 387, 395],
        "DDP, float16 gradients": [481, 1069, 2817],
        "exp, int8": [431, 424, 986],
    },
    {
        "no communication": [366, 393, 380],
        "DDP, 4 MB buckets": [636, 1947, 5443],
        "PostLocalSGD, every 8 steps": [431, 633, 1055],
        "exp": [388, 1248, 3578],
        "exp, bfloat16": [392, 670, 1807],
        "alternating-exp-ring, int8": [393, 441, 671],
    },
]
# Milliseconds per step with equal workers, and with one random worker taking twice as long in each step.
STRAGGLERS_MS = {"no communication": [197, 240], "DDP": [213, 396], "exp": [213, 271]}


def emulated(n_embd, compute_s, update_s):
    """Return the step of scripts/lab/emulated.py with 8 layers."""
    last_bytes = 4 * 2048 * n_embd
    parameter_bytes = last_bytes + 4 * 8 * (12 * n_embd**2 + 2 * n_embd)
    return Work(compute_s / 3, compute_s * 2 / 3, update_s, parameter_bytes, last_bytes)


def test_step_times_on_limited_links_are_those_measured():
    errors = {}
    for series in LIMITED_LINKS_MS:
        rows = dict(series)
        alone = rows.pop("no communication")  # which tells how long forward and backward took in each run
        for name, row in rows.items():
            method = METHODS[name]
            for (n_nodes, n_local, mbit), alone_ms, ms in zip(CLUSTERS, alone, row, strict=True):
                cluster = Cluster(n_nodes, n_local, 0.955 * mbit * 1e6 / 8, 5e-5, LOOPBACK, 5e-5)
                update_s = 0.050 if method.topology else 0.030  # fused AdamW
                work = emulated(n_embd=320, compute_s=alone_ms / 1e3 - 0.030, update_s=update_s)
                errors[name, mbit] = 1e3 * predict(cluster, work, method).step_s / ms - 1
    assert len(errors) == 21
    assert np.median(np.abs([*errors.values()])) < 0.02
    # The model leaves out the time in which a CPU converts and adds float16.
    assert -0.13 < errors.pop(("DDP, float16 gradients", 1140)) < 0
    assert {cell: error for cell, error in errors.items() if abs(error) > 0.08} == {}


def test_waiting_for_stragglers_is_as_measured():
    uniform = np.ones((4000, 4))
    slowness = uniform.copy()
    slowness[np.arange(4000), np.random.default_rng(0).integers(0, 4, 4000)] = 2
    adamw_s = STRAGGLERS_MS["no communication"][0] / 1e3 - 0.180  # the rest is sleep
    for name, row in STRAGGLERS_MS.items():
        update_s = 1.4 * adamw_s if METHODS[name].topology else adamw_s  # the measured ratio of AccumAdamW to AdamW
        work = emulated(n_embd=128, compute_s=0.180, update_s=update_s)
        for draws, ms in zip((uniform, slowness), row, strict=True):
            ends = end_times(Cluster(4, 1, LOOPBACK), work, METHODS[name], draws)
            assert 1e3 * ends[-1].mean() / 4000 == pytest.approx(ms, rel=0.03), name


@pytest.mark.parametrize(
    ("cluster", "all_reduce_ms", "exp_ms", "aer_ms"),
    [
        (Cluster(2, 4, 0.95 * 25e9 / 8, 2e-5, 20e9, 1e-5), 166.1, 122.8, 122.0),  # A40
        (Cluster(4, 4, 0.95 * 25e9 / 8, 2e-5, 20e9, 1e-5), 195.5, None, 78.9),  # exp took 97.4: see below
        (Cluster(8, 4, 0.95 * 25e9 / 8, 2e-5, 20e9, 1e-5), 188.5, None, 67.9),  # 110.8
        (Cluster(4, 4, 0.95 * 100e9 / 8, 2e-5, 230e9, 1e-5), 54.8, 46.8, 45.8),  # A100
        (Cluster(8, 8, 0.95 * 100e9 / 8, 2e-5, 6e9, 1e-5), 167.3, 123.1, 122.2),  # T4
    ],
)
def test_published_step_times(cluster, all_reduce_ms, exp_ms, aer_ms):
    """Figure 6 of the paper. It gives no computation time: the fastest method, which hides most, stands in for it.

    Two values of exp are left out: 65M parameters of four workers take longer than that through 25 Gbit/s.
    """
    work = Work(aer_ms / 3e3, aer_ms / 1.5e3, 0, 4 * 65e6)
    assert 1e3 * predict(cluster, work, Method(cluster.world_size)).step_s == pytest.approx(all_reduce_ms, rel=0.23)
    if exp_ms:
        assert 1e3 * predict(cluster, work, Method(1, 1, "exp")).step_s == pytest.approx(exp_ms, rel=0.09)


@st.composite
def scenarios(draw):
    """Return a method on a cluster, and the slowness of 12 steps."""
    local = draw(st.sampled_from([1, 2, 4]))
    bandwidths = st.floats(1e8, 1e11)
    cluster = Cluster(draw(st.sampled_from([2, 4, 6])), local, draw(bandwidths), 1e-5, draw(bandwidths), 1e-6)
    n = cluster.world_size
    methods = [Method(), Method(n), Method(every=3)]
    methods += [Method(k, every, name) for k in {1, local, n // 2} for every in (1, 3) for name in ("exp", "ring")]
    methods += [Method(k, 1, name) for k in {1, local} for name in ("complete", AER)]
    work = Work(draw(st.floats(0, 1)), draw(st.floats(0, 1)), draw(st.floats(0, 0.1)), draw(st.floats(1e6, 1e9)))
    slowness = np.random.default_rng(draw(st.integers(0, 99))).uniform(1, 3, (12, n))
    return cluster, work, draw(st.sampled_from(methods)), slowness


@given(scenarios(), st.floats(1, 10))
@settings(max_examples=50)
def test_more_bandwidth_never_slows_a_worker(scenario, factor):
    cluster, work, method, slowness = scenario
    faster = replace(cluster, bandwidth=factor * cluster.bandwidth)
    ends = end_times(faster, work, method, slowness)
    assert (ends <= end_times(cluster, work, method, slowness) + 1e-9).all()
    alone = end_times(cluster, work, Method(), slowness).reshape(len(slowness), -1, method.island_size)
    assert (ends >= alone.max(axis=2) - 1e-9).all()  # no method is faster than computation


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_straggler_delays_only_its_group_one_step_later(name):
    cluster, work, late = Cluster(8, 1, 1e10), Work(0.1, 0.2, 0.01, 1e6), 5
    slowness = np.ones((8, 8))
    uniform = end_times(cluster, work, Method(1, 1, name), slowness)
    slowness[3, late] = 9
    delayed = end_times(cluster, work, Method(1, 1, name), slowness) > uniform + 1e-9
    assert delayed[3].nonzero()[0].tolist() == [late]
    assert tuple(delayed[4].nonzero()[0]) == build_topology(name, 8, 1).group(4, late)


@pytest.mark.parametrize("name", TOPOLOGIES)
@pytest.mark.parametrize(
    ("n_nodes", "local", "k"), [(4, 1, 1), (4, 4, 1), (6, 2, 1), (2, 3, 1), (8, 4, 2), (8, 4, 4), (8, 4, 8)]
)
def test_predicted_nic_traffic_matches_the_exchange(name, n_nodes, local, k):
    """Also for islands of two nodes, which average their gradients over the network."""
    topology = build_topology(name, n_nodes * local, local, k)
    sent = 0.0  # in copies of the parameters, through all cards
    for step in range(topology.period):
        for rank in range(topology.world_size):
            group, first = plan_group(topology, step, rank), rank - rank % k
            peer, volume = group.send_to, 1.0
            if peer is None:  # an all-reduce, in a ring
                peer = group.ranks[(group.ranks.index(rank) + 1) % len(group.ranks)]
                volume = ring_volume(len(group.ranks))
            inside = ring_volume(k) + (group.kind != "stay") * (k - 1) / k  # gradients; shards that the others need
            for to, size in ((peer, volume / len(group.shard_owners)), (first + (rank - first + 1) % k, inside)):
                sent += size * (to // local != rank // local)
    prediction = predict(Cluster(n_nodes, local, 1e9), Work(0.1, 0.2, 0, 100), Method(k, 1, name))
    assert prediction.sent_bytes == pytest.approx(100 * sent / topology.period / n_nodes)


def test_islands_average_gradients_in_float32():
    cluster, work = Cluster(4, 4, 1e9), Work(0.1, 0.2, 0, 100)
    sent = [predict(cluster, work, Method(8, 1, "exp", itemsize)).sent_bytes for itemsize in (4, 2)]
    gradients, parameters = 100 * 2 * 7 / 8, 100 * (4 / 8 + 7 / 8)  # an all-reduce; an exchange, and a gather
    assert sent == pytest.approx([gradients + parameters, gradients + parameters / 2])


def test_momentum_adds_to_the_traffic():
    cluster, work = Cluster(4, 1, 1e9), Work(0, 0, 0, 4e9)
    found = predict(cluster, work, Method(1, 2, "exp", 1, moments_every=8))
    # Half of the parameters, and a quarter of the moments: each is averaged with two peers in 8 steps.
    sent = 1e9 / 2 + 1e9 / 4
    assert (found.sent_bytes, found.step_s) == pytest.approx((sent, sent / 1e9))


def test_auto_takes_the_largest_fragment_that_overlaps():
    cluster, work, method = Cluster(4, 1, 1e9), Work(0.1, 0.2, 0.0, 4e9), Method(1, 1, "exp", 1)
    assert choose_every(cluster, work, method) == 4  # a second for all, of which 0.3 hide, and 5% may be left
    assert choose_every(replace(cluster, bandwidth=1e10), work, method) == 1


def test_exchange_shorter_than_a_step_overlaps_fully():
    prediction = predict(Cluster(4, 1, 1e9), Work(0.1, 0.2, 0.009, 0.29e9), Method(1, 1, "exp"))
    assert (prediction.step_s, prediction.hidden) == pytest.approx((0.311, 1))  # with the pass that averages


def test_slower_all_reduce_slows_only_ddp():
    work, full, half = Work(0.1, 0.2, 0.01, 1e9), Cluster(4, 1, 1e9), Cluster(4, 1, 0.5e9)
    slow = replace(full, all_reduce_bandwidth=0.5e9)
    assert predict(slow, work, Method(4)).step_s == predict(half, work, Method(4)).step_s
    assert predict(slow, work, Method(1, 1, "exp")).step_s == predict(full, work, Method(1, 1, "exp")).step_s


def test_islands_that_do_not_fit_the_nodes_are_refused():
    with pytest.raises(ValueError, match="island_size = 3 does not fit 12 workers with 4 per"):
        predict(Cluster(3, 4, 1e9), Work(0.1, 0.2, 0, 100), Method(3))


@pytest.mark.extended
def test_thousand_steps_of_4096_workers_take_seconds():
    start_s = time.process_time()
    end_times(Cluster(1024, 4, 1e9), Work(0.1, 0.2, 0, 1e8), Method(1, 1, AER), np.ones((1000, 4096)))
    assert time.process_time() - start_s < 10
