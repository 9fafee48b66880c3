"""The invariants of int1, for the codec alone and for its dense twin."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import build_topology
from decent.codecs.base import INT1, bytes_per_value
from decent.codecs.int1 import Signs, as_reference
from decent.codecs.reference import SignRounding
from decent.replica.flat import find_padding
from decent.topology import BLOCK, SIGN_GROUP, make_symmetric
from tests.support.dense_codecs import BisectingSignRounding

SEEDS = st.integers(0, 2**32)
SCALES = st.sampled_from([0, 1e-30, 1e-6, 1, 1e6])


def random_values(seed, *shape, dtype=torch.float32):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=dtype)


@given(SEEDS, SCALES, st.sampled_from([torch.bfloat16, torch.float32, torch.float64]))
def test_message_holds_each_sign_and_the_mean_magnitude_of_its_group(seed, scale, dtype):
    x = (scale * random_values(seed, BLOCK)).to(dtype)
    message = Signs(SIGN_GROUP).encode(x)
    assert message.shape == Signs(SIGN_GROUP).empty_message(x).shape
    assert message.nbytes == BLOCK * bytes_per_value(INT1) == BLOCK * 1.0625 / 8

    groups = x.double().view(-1, SIGN_GROUP)
    expected = groups.sign() * groups.abs().mean(1, keepdim=True)
    torch.testing.assert_close(Signs(SIGN_GROUP).decode(message).double(), expected.view(-1), rtol=2**-8, atol=0)


@given(SEEDS, SCALES, st.integers(1, 100), st.integers(1, 100))
def test_pair_keeps_its_weighted_mean_and_bitwise_equal_references(seed, scale, first_batch, second_batch):
    batches = torch.tensor([first_batch, second_batch], dtype=torch.float64)
    weights = batches / batches.sum()
    x = scale * random_values(seed, 2, BLOCK)
    references = as_reference(x.mean(0)).repeat(2, 1)
    mean = weights @ x.double()

    codec = Signs(SIGN_GROUP)
    for _ in range(3):
        messages = [codec.encode(x[i], references[i]) for i in (0, 1)]
        for i, j in ((0, 1), (1, 0)):
            codec.average(x[i], messages[i], messages[j], references[i], weights[j].item(), out=x[i])

    assert torch.equal(*references)
    assert references.isfinite().all()
    torch.testing.assert_close(weights @ x.double(), mean, rtol=0, atol=1e-5 * scale)


@pytest.mark.extended
@settings(max_examples=8, deadline=None)
@given(SEEDS, st.sampled_from(["exp", "ring"]), st.lists(st.integers(1, 4), min_size=2, max_size=7), st.booleans())
def test_workers_reach_their_weighted_mean_in_any_order_of_rounds(seed, name, shares, bisects):
    """Error feedback: without updates, everything that the signs have missed arrives in the end."""
    n = len(shares)
    topology = make_symmetric(build_topology(name, n, 1, shares=tuple(shares)))
    weights = torch.from_numpy(topology.counts / topology.counts.sum())
    x = random_values(seed, n, SIGN_GROUP, dtype=torch.float64)
    mean = weights @ x

    rounding_class = BisectingSignRounding if bisects else SignRounding
    rounding = rounding_class(topology, torch.zeros_like(x))
    for round_ in torch.randint(topology.period, (600,), generator=torch.Generator().manual_seed(seed)).tolist():
        x = rounding.average(x, slice(None), round_)

    torch.testing.assert_close(weights @ x, mean, rtol=0, atol=1e-12)
    assert (x - mean).square().mean().sqrt() < 0.03  # It began at about 1. A lone outlier in a group takes longest.


def test_padding_is_whatever_no_parameter_covers():
    buffer = torch.zeros(10)
    parameters = [buffer[4:8].view(2, 2), buffer[0:3], torch.zeros(9, dtype=torch.bfloat16)]
    assert find_padding(buffer, parameters).tolist() == [3, 8, 9]
