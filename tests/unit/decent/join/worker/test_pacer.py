"""decent/join/worker/pacer.py: when the batch is split anew. test_slow_and_faulty_workers.py has whole runs."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.join.worker.pacer import propose_shares
from decent.run.hardware.load_balance import Speed, divide

pytestmark = pytest.mark.extended

GPU = Speed(sequence_s=0.007, update_s=0.01)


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
