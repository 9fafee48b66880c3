"""The lines of decent/run/reporting/summary.py that say which GPUs are used, and how they communicate."""

import pytest
import torch

from config import Config, TrainConfig
from decent import World
from decent.run.reporting.summary import _describe_transport, log_launcher_advice


@pytest.mark.parametrize(
    ("train", "uses_nccl"),
    [
        ({"island_size": 2}, True),
        ({"island_size": 1}, False),  # as for one desktop with two GPUs and another with one
        ({"island_size": 4}, False),
        ({"backend": "pytorchddp"}, False),
    ],
)
def test_host_transport_claims_nccl_only_for_an_island_inside_a_node(train, uses_nccl):
    cfg = Config(train=TrainConfig(transport="host", **train))
    line = _describe_transport(World(0, 4, 0, 2, torch.device("cuda")), cfg, workers_per_node=2)
    assert ("NCCL" in line) == uses_nccl


def test_node_with_one_gpu_says_nothing_of_others():
    cfg = Config(train=TrainConfig(transport="host", island_size="node"))
    line = _describe_transport(World(0, 2, 0, 1, torch.device("cuda")), cfg, workers_per_node=1)
    assert line == "gloo through host memory"


@pytest.mark.parametrize(("n_workers", "n_gpus", "n_lines"), [(1, 8, 1), (1, 1, 0), (2, 8, 0)])
def test_single_process_says_that_it_uses_one_of_several_gpus(logged, n_workers, n_gpus, n_lines):
    log_launcher_advice(World(0, n_workers, 0, n_workers, torch.device("cuda"), n_gpus))
    assert sum("one of the machine's 8 GPUs" in line for line in logged) == len(logged) == n_lines
