"""decent/run/hardware/load_balance.py. tests/training/test_slow_machines.py tests it in whole runs."""

import copy
import random

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from config import OptimConfig
from decent import World
from decent.run.hardware import load_balance
from decent.run.hardware.load_balance import Speed, divide, propose_shares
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
    assert load_balance._find_slowing_ranks(480, speeds, node_of_rank, is_balanced=is_balanced) == slow_ranks


def slowed(speed, factor):
    return Speed(factor * speed.sequence_s, factor * speed.update_s)


@given(n_ranks=st.integers(2, 8), factor=st.floats(1.6, 100), data=st.data())
def test_share_falls_with_the_speed_and_rises_again(n_ranks, factor, data):
    slow_rank = data.draw(st.integers(0, n_ranks - 1))
    usual = [GPU] * n_ranks
    with_game = [slowed(GPU, factor) if rank == slow_rank else GPU for rank in range(n_ranks)]
    equal = divide(480, [1] * n_ranks)

    fallen = propose_shares(equal, [with_game] * 4)
    assert sum(fallen) == 480
    assert fallen[slow_rank] <= max(fallen) / factor + 1
    assert propose_shares(fallen, [with_game] * 4) is None
    assert propose_shares(fallen, [usual] * 4) == equal


@pytest.mark.parametrize("n_slow_rounds", [1, 2, 3])
def test_short_stall_changes_no_share(n_slow_rounds):
    rounds = [[GPU, slowed(GPU, 10)]] * n_slow_rounds + [[GPU, GPU]] * (4 - n_slow_rounds)
    assert propose_shares((240, 240), rounds) is None


def test_noise_changes_no_share():
    rng = random.Random(0)
    rounds = [[slowed(GPU, rng.uniform(0.9, 1.1)) for _ in range(5)] for _ in range(2000)]
    assert not any(propose_shares((96,) * 5, rounds[start : start + 4]) for start in range(0, len(rounds), 4))


def test_weak_card_gets_its_share_back_although_one_sequence_underrates_it():
    weak_card = slowed(GPU, 7)
    with_one_sequence = weak_card._replace(sequence_s=2.5 * weak_card.sequence_s)

    first_rise = propose_shares((479, 1), [[GPU, with_one_sequence]] * 4)
    assert propose_shares(first_rise, [[GPU, weak_card]] * 4) == (421, 59)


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
