"""train.share_gpus: several workers on each GPU. ../test_configurations.py tries it at the real size."""

import os
import re
import signal
import sys

import pytest
import torch

from decent import DecentDP, World
from tests.null_gpu.cluster.launches import DDP, GOSSIP, N_STEPS, TIMEOUT_S, launch, launch_on_cpus
from tests.support.checkpoints import assert_equal, steps_saved
from tests.support.faults.processes import send_signal, set_variables
from tests.support.injection import current_rank, inject

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(3 * TIMEOUT_S)]

SHARE = "train.share_gpus=true"
TWO_NODES = "train.topology_node_size=2"
METHODS = {
    "gossip": (GOSSIP, TWO_NODES),
    "ddp": (DDP,),
    "diloco": (DDP, "train.backend=diloco", "train.outer_every=3"),
    "streaming": (DDP, "train.backend=diloco", "train.streaming=true", "train.fragments=2"),
}


def print_gpu():
    print("GPU", torch.cuda.current_device(), torch.cuda.get_per_process_memory_fraction(), file=sys.stderr)


REPORT_GPU = inject(print_gpu).at_call(1, World, "mean")


def read_gpus(run):
    """Return each worker's GPU, and the fraction of its memory that it may use, as REPORT_GPU has printed them."""
    reports = [re.search(r"^GPU (\d) (\S+)$", error, re.MULTILINE) for error in run.stderr]
    return [int(report[1]) for report in reports], [float(report[2]) for report in reports]


@pytest.mark.parametrize(
    ("method", "gpus", "placement"),
    [
        ("gossip", 1, [0, 0, 0, 0]),
        ("gossip", 2, [0, 0, 1, 1]),
        ("ddp", 1, [0, 0, 0, 0]),
        ("diloco", 2, [0, 0, 1, 1]),
        ("streaming", 3, [0, 0, 1, 2]),
    ],
)
def test_four_workers_on_fewer_gpus_give_the_parameters_of_cpus(cluster_launcher, tmp_path, method, gpus, placement):
    shared = launch(cluster_launcher, tmp_path, *METHODS[method], SHARE, gpus=gpus, first=REPORT_GPU)
    on_cpus = launch_on_cpus(cluster_launcher, *METHODS[method])
    assert_equal(shared.parameters, on_cpus.parameters)
    assert shared.nccl_calls == []  # Creating a communicator would be one.

    devices, fractions = read_gpus(shared.run)
    assert devices == placement
    assert fractions == [pytest.approx(1 / placement.count(0) - 0.02, abs=0.008)] * 4

    assert f"4 workers take turns on {gpus}," in shared.run.stderr[0]
    assert "not its speed" in shared.run.stderr[0]


def test_mfu_counts_each_gpu_once(cluster_launcher, tmp_path):
    def mfu_per_throughput(gpus):
        run = launch(cluster_launcher, tmp_path / str(gpus), DDP, SHARE, "train.n_steps=3", n=2, gpus=gpus).run
        return run.metrics[-1]["mfu"] / run.metrics[-1]["tokens_per_s"]

    assert mfu_per_throughput(1) == pytest.approx(2 * mfu_per_throughput(2))


def test_run_keeps_every_workers_state_between_shared_and_separate_gpus(cluster_launcher, tmp_path):
    stop = inject(send_signal, signal.SIGUSR1).at_call(1, DecentDP, "mix").on_rank(0)
    launch(cluster_launcher, tmp_path, *METHODS["gossip"], SHARE, gpus=1, first=stop)
    separate = launch(cluster_launcher, tmp_path, GOSSIP, nodes=2, gpus=2, first=stop)
    assert separate.nccl_calls
    assert steps_saved(tmp_path)[-1] < N_STEPS

    shared_again = launch(cluster_launcher, tmp_path, *METHODS["gossip"], SHARE, gpus=2)
    on_cpus = launch_on_cpus(cluster_launcher, *METHODS["gossip"])
    assert_equal(shared_again.parameters, on_cpus.parameters)


def test_key_changes_nothing_if_each_worker_has_a_gpu(cluster_launcher, tmp_path):
    separate = launch(cluster_launcher, tmp_path, GOSSIP, SHARE, "train.n_steps=3", n=2, gpus=2, first=REPORT_GPU)
    assert separate.nccl_calls
    assert read_gpus(separate.run) == ([0, 1], [1, 1])
    assert "Shared GPUs" not in separate.run.stderr[0]


def test_one_node_that_shares_makes_all_communicate_through_the_host(cluster_launcher, tmp_path):
    hide_a_gpu = inject(set_variables, CUDA_VISIBLE_DEVICES="0").on_rank(2, 3)
    mixed = launch(cluster_launcher, tmp_path, GOSSIP, SHARE, "train.n_steps=3", nodes=2, gpus=2, first=hide_a_gpu)
    assert mixed.nccl_calls == []
    assert "4 workers take turns on 3," in mixed.run.stderr[0]


@pytest.mark.parametrize("gpus", [1, 2])
def test_workers_never_share_without_the_key(cluster_launcher, tmp_path, gpus):
    line = launch(cluster_launcher, tmp_path, GOSSIP, gpus=gpus, is_sound=False).run.error_line()
    assert f"4 workers on a node with {gpus} GPUs" in line
    assert SHARE in line


def show_one_gpu(gpus, *, sets_node_size):
    """This is what a wrapper under mpiexec does."""
    os.environ["CUDA_VISIBLE_DEVICES"] = gpus[current_rank()]
    if not sets_node_size:
        del os.environ["LOCAL_WORLD_SIZE"]


WITH_AND_WITHOUT_NODE_SIZE = pytest.mark.parametrize("sets_node_size", [True, False])


@WITH_AND_WITHOUT_NODE_SIZE
def test_workers_that_see_only_their_own_gpu_do_not_share(cluster_launcher, tmp_path, sets_node_size):
    wrapper = inject(show_one_gpu, "1010", sets_node_size=sets_node_size)
    own = launch(cluster_launcher, tmp_path, GOSSIP, SHARE, nodes=2, gpus=2, first=wrapper)

    assert own.nccl_calls
    assert "Shared GPUs" not in own.run.stderr[0]
    assert_equal(own.parameters, launch_on_cpus(cluster_launcher, GOSSIP, nodes=2).parameters)


@WITH_AND_WITHOUT_NODE_SIZE
def test_workers_that_see_the_same_single_gpu_need_the_key(cluster_launcher, tmp_path, sets_node_size):
    wrapper = inject(show_one_gpu, "0011", sets_node_size=sets_node_size)
    refused = launch(cluster_launcher, tmp_path, GOSSIP, gpus=2, first=wrapper, is_sound=False).run
    assert "4 workers on a node with 2 GPUs" in refused.error_line()

    shared = launch(cluster_launcher, tmp_path, GOSSIP, SHARE, "train.n_steps=3", gpus=2, first=wrapper)
    assert shared.nccl_calls == []
    assert "4 workers take turns on 2," in shared.run.stderr[0]
