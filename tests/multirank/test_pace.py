"""gossip_every = "auto": which number is taken, and that a run with this number repeats it."""

import copy
from unittest.mock import patch

import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from decent import DecentDP, pace
from decent.pace import smallest_every
from tests.multirank.test_resumed_exchange import train
from tests.multirank.workers import run_workers


@given(st.floats(1e-4, 10), st.floats(1e-3, 10), st.floats(0, 1e-2))
def test_smallest_part_that_hides_is_taken(whole_s, compute_s, latency_s):
    times = [(1 / n, latency_s + whole_s / n) for n in (1024, 256, 64, 16, 4, 1)]
    times = times[: 1 + next((i for i, (_, seconds) in enumerate(times) if seconds > 0.2), 5)]  # as they are measured
    k = smallest_every(times, compute_s, lambda k: 1 / k)
    if whole_s / 1024 + latency_s < compute_s / 2:
        assert latency_s + whole_s / k <= compute_s * (1 + 1e-6)
        assert k == 1 or latency_s + whole_s / (k - 1) > 0.8 * compute_s
    assert smallest_every(times, compute_s, lambda k: 1 / k + 0.1) >= k  # moments travel too


def train_twice():
    """Return what a worker ends with when 3 is found by measuring, when it is given, and when the first run resumes.

    Behind these stands the number before and after the second step."""
    with patch.object(pace, "smallest_every", return_value=3):
        models = []
        for every in ("auto", 3, "auto"):
            torch.manual_seed(0)
            module = nn.Linear(103, 103, bias=False)
            models.append(DecentDP(module, "exp", comm_dtype=torch.int8, gossip_every=every))
        measured, given_, resumed = models
        train(measured, 1)
        before = measured.gossip_every
        train(measured, 4)
    parameters, in_flight = copy.deepcopy((measured.module.state_dict(), measured.in_flight()))
    resumed.module.load_state_dict(parameters)
    resumed.resume_exchange(in_flight)
    return train(measured, 9), train(given_, 9), train(resumed, 9), before, measured.gossip_every


def test_run_with_the_number_that_was_found_has_the_same_bits(launcher):
    for measured, given_, resumed, before, after in run_workers(launcher, 2, train_twice):
        assert (before, after) == (None, 3)
        assert torch.equal(measured, given_)
        assert torch.equal(measured, resumed)


def numbers_after_a_resume():
    """Return gossip_every after each of two steps of a run that resumes from a mean, and evaluates first."""
    model, numbers = DecentDP(nn.Linear(9, 9), "exp", gossip_every="auto"), []
    model.resume_exchange({"step": 5, "gossip_every": None})
    with model.averaged():
        pass
    for _ in range(2):
        model.mix()
        numbers.append(model.gossip_every)
        model.exchange()
    return numbers


def test_first_step_after_a_resume_is_not_measured(launcher):
    """It compiles the model."""
    [(first, second)] = run_workers(launcher, 1, numbers_after_a_resume)
    assert first is None
    assert second is not None
