"""gossip_every = "auto": which value is chosen, and that setting this value explicitly reproduces the run."""

import copy
from unittest.mock import patch

import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from decent import DecentDP, pace
from decent.pace import smallest_every
from tests.multirank.test_resumed_exchange import train
from tests.multirank.workers import in_workers


@given(st.floats(1e-4, 10), st.floats(1e-3, 10), st.floats(0, 1e-2))
def test_auto_picks_the_largest_fragment_that_overlaps_with_compute(whole_s, compute_s, latency_s):
    times = [(1 / n, latency_s + whole_s / n) for n in (1024, 256, 64, 16, 4, 1)]
    # The measurement stops after the first transfer that takes more than 0.2 s.
    times = times[: 1 + next((i for i, (_, seconds) in enumerate(times) if seconds > 0.2), 5)]
    k = smallest_every(times, compute_s, lambda k: 1 / k)
    if whole_s / 1024 + latency_s < compute_s / 2:
        assert latency_s + whole_s / k <= compute_s * (1 + 1e-6)
        assert k == 1 or latency_s + whole_s / (k - 1) > 0.8 * compute_s
    assert smallest_every(times, compute_s, lambda k: 1 / k + 0.1) >= k  # The momentum is sent too.


@in_workers(2)
def test_auto_is_bitwise_identical_to_the_value_that_it_chose():
    """So is a run that resumes from it."""
    with patch.object(pace, "smallest_every", return_value=3):
        models = []
        for every in ("auto", 3, "auto"):
            torch.manual_seed(0)
            module = nn.Linear(103, 103, bias=False)
            models.append(DecentDP(module, "exp", comm_dtype=torch.int8, gossip_every=every))
        measured, fixed, resumed = models
        train(measured, 1)
        assert measured.gossip_every is None
        train(measured, 4)
    parameters, in_flight = copy.deepcopy((measured.module.state_dict(), measured.in_flight()))
    resumed.module.load_state_dict(parameters)
    resumed.resume_exchange(in_flight)
    assert measured.gossip_every == 3
    end, *others = [train(model, 9) for model in (measured, fixed, resumed)]
    assert all(torch.equal(end, other) for other in others)


@in_workers(1)
def test_first_step_after_a_resume_is_not_measured():
    """That step compiles the model. This run resumes from averaged weights, and evaluates first."""
    model = DecentDP(nn.Linear(9, 9), "exp", gossip_every="auto")
    model.resume_exchange({"step": 5, "gossip_every": None})
    with model.averaged():
        pass
    for step in range(2):
        model.mix()
        assert (model.gossip_every is None) == (step == 0)
        model.exchange()
