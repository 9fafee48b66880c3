"""Mixing matrices of a user's own on torch's NCCL backend. launch() checks every trace for the faults of traces.py."""

import pytest
import torch

from decent import DecentDP
from decent.topology import TOPOLOGIES
from tests.null_gpu.cluster.launches import GOSSIP, N_STEPS, TIMEOUT_S, launch, launch_on_cpus, sum_in_rank_order
from tests.support.checkpoints import assert_equal, steps_saved
from tests.support.faults.processes import CRASH
from tests.support.graphs import directed_graph, mixed_period, random_groups, static_ring
from tests.support.injection import inject

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(3 * TIMEOUT_S)]

TWO_BY_TWO = {"n": 4, "nodes": 2, "gpus": 2}


def use_graph(graph):
    """Put a graph behind the topologies' names. The workers have imported config.py, which takes no new name."""
    TOPOLOGIES.update(dict.fromkeys(TOPOLOGIES, graph))


def groups_of_three(n, *_):
    return random_groups(n, size=3, period=30)


@pytest.mark.parametrize(
    ("graph", "keys", "n"),
    [
        (static_ring, "", 4),
        (directed_graph, "train.transport=host", 4),
        (directed_graph, "train.comm_dtype=bfloat16 train.island_size=2 train.n_steps=4", 6),
        (mixed_period, "train.comm_dtype=auto train.fragments=2 train.optim.mean_of=2", 4),
    ],
)
def test_matrix_gives_the_parameters_of_cpus(cluster_launcher, tmp_path, graph, keys, n):
    cluster = {"n": n, "nodes": n // 2}
    first = inject(use_graph, graph)
    on_gpus = launch(cluster_launcher, tmp_path, GOSSIP, *keys.split(), first=first, gpus=2, **cluster)
    first += inject(sum_in_rank_order)
    on_cpus = launch_on_cpus(cluster_launcher, GOSSIP, *keys.split(), first=first, **cluster)
    assert_equal(on_gpus.parameters, on_cpus.parameters)


def test_random_groups_all_reduce_along_a_ring_that_the_start_has_connected(cluster_launcher, tmp_path):
    first = inject(use_graph, groups_of_three)
    cluster = {"n": 6, "nodes": 3}
    keys = (GOSSIP, "train.comm_dtype=int8")
    on_gpus = launch(cluster_launcher, tmp_path, *keys, first=first, gpus=2, **cluster)
    on_cpus = launch_on_cpus(cluster_launcher, *keys, first=first, **cluster)
    assert_equal(on_gpus.parameters, on_cpus.parameters)


def test_directed_graph_follows_its_link(cluster_launcher, tmp_path):
    """Only this setting adds a handshake, which must need no connection that the start has not opened."""
    first = inject(use_graph, directed_graph)
    run = launch(cluster_launcher, tmp_path, GOSSIP, "train.fragments=auto", first=first, **TWO_BY_TWO).run
    assert 'fragments = "auto" chose' in run.stderr[0]
    assert torch.tensor(run.losses).isfinite().all()


@pytest.mark.parametrize("graph", [static_ring, directed_graph])
def test_killed_rank_leads_to_an_emergency_checkpoint(cluster_launcher, tmp_path, graph):
    first = inject(use_graph, graph) + CRASH.at_call(2, DecentDP, "mix").on_rank(3)
    run = launch(cluster_launcher, tmp_path, GOSSIP, first=first, codes=[1, 1, 1, 137], **TWO_BY_TWO).run
    assert "rank 3" in run.stderr[0].splitlines()[-1]
    last_step = max(steps_saved(tmp_path))

    resumed = launch(cluster_launcher, tmp_path, GOSSIP, first=inject(use_graph, graph), **TWO_BY_TWO).run
    assert f"step-{last_step:09d}" in resumed.stderr[0]
    assert steps_saved(tmp_path)[-1] == N_STEPS
