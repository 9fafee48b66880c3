"""A user's own loop ends if NCCL fails or a peer is stuck, although its wrapper has no timeout.

This file is also that loop, whose environment names its wrapper and the fault.
"""

import os
import time
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from torch.distributed import distributed_c10d

from decent import AllReduceDP, DecentDP, PeerError, World
from tests.null_gpu.cluster.faults import SYSTEM_ERROR, fail_nccl
from tests.null_gpu.cluster.launches import GOSSIP, TIMEOUT_S, launch
from tests.support.faults.peers import SHORT_LIVENESS_TIMEOUT
from tests.support.faults.processes import set_variables
from tests.support.injection import inject

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(2 * TIMEOUT_S)]

PEER_ERROR_CODE = 3
STUCK_S = 60


@pytest.mark.parametrize("wrapper", ["gossip", "ddp"])
@pytest.mark.parametrize(("fault", "reason"), [("error", "NCCL"), ("stuck", "timed out waiting for rank 1")])
def test_loop_ends_with_a_peer_error(cluster_launcher, tmp_path, fault, reason, wrapper):
    first = SHORT_LIVENESS_TIMEOUT + inject(set_variables, FAULT=fault, WRAPPER=wrapper, TORCHELASTIC_MAX_RESTARTS="1")
    options = {"n": 2, "gpus": 2, "first": first, "is_sound": False, "train_py": Path(__file__)}
    run = launch(cluster_launcher, tmp_path, GOSSIP, **options).run

    assert run.codes[0] == PEER_ERROR_CODE, run.stderr
    assert reason in run.stdout[0]


def train(world):
    module = torch.nn.Linear(8, 1).to(world.device)
    model = DecentDP(module, "exp") if os.environ["WRAPPER"] == "gossip" else AllReduceDP(module, world.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    for step in range(10):
        if step == 3:
            strike(world.rank)
        optimizer.zero_grad()
        model(torch.ones(4, 8).to(world.device)).sum().backward()
        model.mix()
        optimizer.step()
        model.exchange()


def strike(rank):
    fault = os.environ["FAULT"]
    if fault == "error" and rank == 0:
        fail_nccl(SYSTEM_ERROR, "the proxy has failed", is_async=True)
    if fault == "stuck" and rank == 1:
        time.sleep(STUCK_S)
        os._exit(1)


if __name__ == "__main__":
    distributed_c10d.default_pg_nccl_timeout = timedelta(seconds=10)  # in place of torch's ten minutes
    own_world = World.from_env()
    try:
        with own_world.connected():
            train(own_world)
    except PeerError as error:
        print(error, flush=True)
        os._exit(PEER_ERROR_CODE)
