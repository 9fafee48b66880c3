"""decent/run/reporting/divergence.py: which loss curves count as exploded."""

import math

import numpy as np
import pytest

from decent.run.reporting.divergence import LossWatch


def falling_curve(noise, seed=0, n_steps=2000):
    """Return losses that fall from 10.8 toward 3. The first is that of an untrained model, which has no noise."""
    steps = np.arange(n_steps)
    losses = 3 + 7.8 / np.sqrt(1 + steps / 10) + noise * np.random.default_rng(seed).normal(size=n_steps)
    return [10.8, *losses[1:].tolist()]


def follow(losses):
    """Return the watch at the step at which it first reports an explosion, or None."""
    watch = LossWatch()
    for loss in losses:
        watch.add(loss)
        if watch.has_exploded:
            return watch
    return None


@pytest.mark.parametrize("noise", [0, 0.05, 0.3, 1.0])
def test_noise_is_no_explosion(noise):
    assert [seed for seed in range(3) if follow(falling_curve(noise, seed))] == []


def test_single_hard_batches_are_no_explosion():
    losses = falling_curve(0.05)
    losses[100::50] = [9.0] * len(losses[100::50])
    assert follow(losses) is None


@pytest.mark.parametrize("onset", [2, 4, 20, 1500])
@pytest.mark.parametrize("exploded", [[14.0], [50.0, 900.0, 20.0], [math.nan]])
def test_sudden_explosion_is_noticed_within_three_steps(onset, exploded):
    watch = follow(falling_curve(0.1)[:onset] + exploded * 3)
    assert watch is not None
    assert (watch.step, watch.last_sound_step) == (onset + 3, onset)


def test_slow_divergence_is_noticed_and_dated():
    """The loss rises by one nat per 1,000 steps."""
    rise = np.linspace(0, 3, 3000) + 0.05 * np.random.default_rng(0).normal(size=3000)
    watch = follow([10.8] + [3.0] * 99 + (3 + rise).tolist())
    assert watch is not None
    assert 1000 < watch.step < 1200
    assert watch.last_sound_step < 750
