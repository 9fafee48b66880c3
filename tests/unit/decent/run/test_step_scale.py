"""decent/run/step_scale.py: the rule of train.step_scale = "auto"."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.run.step_scale import auto_step_scale

BATCH_SIZES = st.lists(st.integers(1, 1000), min_size=1, max_size=100)
FRAGMENTS = st.integers(1, 200)


@given(BATCH_SIZES, FRAGMENTS)
def test_factor_stays_in_the_measured_range(batch_sizes, n_fragments):
    assert 1 <= auto_step_scale(batch_sizes, n_fragments) <= 2


@given(BATCH_SIZES, FRAGMENTS)
def test_unequal_batches_and_more_fragments_never_raise_the_factor(batch_sizes, n_fragments):
    factor = auto_step_scale(batch_sizes, n_fragments)
    assert (
        auto_step_scale(batch_sizes, n_fragments + 1) <= factor <= auto_step_scale([1] * len(batch_sizes), n_fragments)
    )


@pytest.mark.parametrize(
    ("batch_sizes", "n_fragments", "factor"),
    [
        ([32], 1, 1),
        ([8] * 4, 1, 1.41),
        ([2] * 16, 4, 2),
        ([2] * 16, 15, 1.41),
        ([2] * 16, 39, 1),
        ([477, 1, 1, 1], 1, 1),
        ([450, 10, 10, 10], 1, 1.03),
    ],
)
def test_factor_of_known_settings(batch_sizes, n_fragments, factor):
    assert auto_step_scale(batch_sizes, n_fragments) == factor
