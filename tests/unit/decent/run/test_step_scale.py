"""decent/run/step_scale.py: the rule of train.step_scale = "auto", and how a factor is applied."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.run.step_scale import auto_step_scale, scaled_group

BATCH_SIZES = st.lists(st.integers(1, 1000), min_size=1, max_size=100)
FRAGMENTS = st.integers(1, 200)


@given(BATCH_SIZES, FRAGMENTS, st.booleans())
def test_factor_stays_in_the_measured_range(batch_sizes, n_fragments, streams):
    assert 1 <= auto_step_scale(batch_sizes, n_fragments, streams=streams) <= 2


@given(BATCH_SIZES, FRAGMENTS, st.booleans())
def test_unequal_batches_and_more_fragments_never_raise_the_factor(batch_sizes, n_fragments, streams):
    factor = auto_step_scale(batch_sizes, n_fragments, streams=streams)
    assert auto_step_scale(batch_sizes, n_fragments + 1, streams=streams) <= factor
    assert auto_step_scale([1] * len(batch_sizes), n_fragments, streams=streams) >= factor


@pytest.mark.parametrize(
    ("batch_sizes", "n_fragments", "for_gossip", "for_streaming"),
    [
        ([32], 1, 1, 1),
        ([8] * 4, 1, 1.41, 1.41),
        ([2] * 16, 4, 2, 2),
        ([2] * 16, 5, 1.41, 1.41),
        ([2] * 16, 15, 1, 1.41),
        ([2] * 16, 39, 1, 1),
        ([450, 10, 10, 10], 1, 1.03, 1.03),
    ],
)
def test_factor_of_known_settings(batch_sizes, n_fragments, for_gossip, for_streaming):
    assert auto_step_scale(batch_sizes, n_fragments, streams=False) == for_gossip
    assert auto_step_scale(batch_sizes, n_fragments, streams=True) == for_streaming


RATES = st.floats(1e-6, 1)


@given(RATES, RATES, st.floats(0.1, 10))
def test_group_that_the_optimizer_leaves_alone_comes_back_bitwise(lr, weight_decay, factor):
    group = {"lr": lr, "weight_decay": weight_decay}
    with scaled_group(group, factor):
        assert group == {"lr": lr * factor, "weight_decay": weight_decay / factor}
    assert group == {"lr": lr, "weight_decay": weight_decay}


@given(RATES, st.floats(0.1, 10), st.sampled_from(["lr", "weight_decay"]))
def test_optimizer_finds_its_own_change_again_in_the_next_step(value, factor, key):
    group = {"lr": 0.5, "weight_decay": 0.1}
    with scaled_group(group, factor):
        group[key] = value
        group["step"] = 1

    with scaled_group(group, factor):
        assert group[key] == pytest.approx(value)
        assert group["step"] == 1
