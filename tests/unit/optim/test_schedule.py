"""The learning rate: its formula, and exact values at the end of the warmup and of the run."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from config import LRSchedule
from optim import lr_at


@given(st.integers(0, 50), st.integers(1, 150), st.floats(1e-6, 1.0), st.floats(0, 1))
def test_rate_is_a_linear_warmup_and_then_a_cosine_decay(warmup_steps, n_others, lr, least):
    schedule = LRSchedule(lr=lr, warmup_steps=warmup_steps, eta_min=lr * least)
    ramp = lr * np.arange(1, warmup_steps + 1) / warmup_steps
    cosine = lr * least + lr * (1 - least) * np.cos(np.pi / 2 * np.arange(1, n_others + 1) / n_others) ** 2
    lrs = [lr_at(step, schedule, warmup_steps + n_others) for step in range(warmup_steps + n_others)]
    assert lrs == pytest.approx([*ramp, *cosine], rel=1e-12, abs=1e-15 * lr)
    assert lrs[-1] == schedule.eta_min
    assert warmup_steps == 0 or lrs[warmup_steps - 1] == lr


@given(st.integers(0, 50), st.integers(0, 50), st.integers(1, 50), st.floats(1e-6, 1.0), st.floats(0, 1))
def test_wsd_is_the_constant_schedule_until_its_linear_decay(warmup_steps, stable_steps, decay_steps, lr, least):
    n_steps = warmup_steps + stable_steps + decay_steps
    constant = LRSchedule(name="constant", lr=lr, warmup_steps=warmup_steps)
    wsd = LRSchedule(name="wsd", lr=lr, warmup_steps=warmup_steps, decay_steps=decay_steps, eta_min=lr * least)
    constant_lrs = [lr_at(step, constant, 1000) for step in range(n_steps)]
    wsd_lrs = [lr_at(step, wsd, n_steps) for step in range(n_steps)]

    assert constant_lrs[warmup_steps:] == [lr] * (stable_steps + decay_steps)
    assert wsd_lrs[:-decay_steps] == constant_lrs[:-decay_steps]
    assert wsd_lrs[-decay_steps:] == pytest.approx(np.linspace(lr, lr * least, decay_steps + 1)[1:], abs=1e-12 * lr)
    assert wsd_lrs[-1] == wsd.eta_min


@pytest.mark.parametrize(("warmup_steps", "decay_steps"), [(10, 20), (95, 5)])
def test_wsd_decays_for_a_fifth_of_the_run_but_never_during_the_warmup(warmup_steps, decay_steps):
    lrs = [lr_at(step, LRSchedule(name="wsd", warmup_steps=warmup_steps), 100) for step in range(100)]
    assert lrs[-decay_steps - 1] == LRSchedule().lr > lrs[-decay_steps]


@pytest.mark.parametrize("step", [-1, 100])
def test_a_step_outside_the_run_is_an_error(step):
    with pytest.raises(ValueError, match=rf"step = {step} is not in \[0, 100\)"):
        lr_at(step, LRSchedule(warmup_steps=10), 100)


def test_a_warmup_as_long_as_the_run_is_an_error():
    with pytest.raises(ValueError, match="warmup_steps = 100 must be below n_steps = 100"):
        lr_at(0, LRSchedule(warmup_steps=100), 100)
