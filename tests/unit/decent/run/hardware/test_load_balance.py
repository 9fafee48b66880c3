"""decent/run/hardware/load_balance.py. tests/training/test_slow_machines.py tests it in whole runs."""

import copy

import pytest
import torch

from config import OptimConfig
from decent import World
from decent.run.hardware import load_balance
from decent.run.hardware.load_balance import Speed, divide
from optim import build_optimizer
from tests.support.checkpoints import assert_equal

GPU = Speed(sequence_s=0.007, update_s=0.01)
CPU = Speed(sequence_s=1.7, update_s=3.1)


def test_rank_with_a_slow_optimizer_gets_fewer_sequences():
    assert divide(10, [1, 1], fixed_s=[0, 4]) == (7, 3)


@pytest.mark.parametrize(
    ("speeds", "node_of_rank", "is_balanced", "slow_ranks"),
    [
        ([GPU, CPU], [0, 1], True, [1]),
        ([CPU, GPU, GPU, CPU], [0, 1, 1, 2], True, [0, 3]),  # Removing only one of them would not help.
        ([GPU, CPU._replace(update_s=0)], [0, 1], True, []),
        ([GPU, GPU._replace(sequence_s=0.03)], [0, 1], True, []),
        ([GPU, GPU._replace(sequence_s=0.03)], [0, 1], False, [1]),
        ([GPU, CPU], [0, 0], True, []),
    ],
)
def test_nodes_are_found_that_cost_more_than_they_add(speeds, node_of_rank, is_balanced, slow_ranks):
    assert load_balance.find_slowing_ranks(480, speeds, node_of_rank, is_balanced=is_balanced) == slow_ranks


@pytest.mark.parametrize("name", ["accumadamw", "adamw", "muon"])
def test_timing_the_optimizer_changes_nothing(name):
    module = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    optimizer = build_optimizer(module, OptimConfig(name=name), lr=0.1, compile=False)
    module(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.register_step_pre_hook(lambda *_: pytest.fail("a hook has run"))

    def everything():
        return {"module": module.state_dict(), "optimizer": optimizer.state_dict(), "random": torch.get_rng_state()}

    before = copy.deepcopy(everything())
    assert load_balance._time_update(optimizer, World(0, 1, 0, 1, torch.device("cpu"))) > 0
    assert_equal(everything(), before)
