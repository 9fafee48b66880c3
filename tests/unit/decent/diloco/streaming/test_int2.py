"""The two-bit quantizer of streaming DiLoCo."""

import pytest
import torch

from decent.codecs.facts import INT2_BYTES, INT2_GROUP
from decent.diloco.streaming.int2 import TwoBits

CODEC = TwoBits(torch.device("cpu"))


def normal(n_groups):
    return torch.randn(n_groups, INT2_GROUP, generator=torch.Generator().manual_seed(0))


def test_values_become_four_levels_times_the_least_squares_scale():
    d = normal(50) * torch.logspace(-20, 20, 50)[:, None]
    levels = torch.where(d.abs() > 1.23 * d.abs().mean(1, keepdim=True), 10.0, 3.0) * d.sign()
    scales = (levels * d).sum(1, keepdim=True) / levels.square().sum(1, keepdim=True)

    message = CODEC.encode(d)
    assert message.nbytes == d.numel() * INT2_BYTES == CODEC.empty_message(d).nbytes
    torch.testing.assert_close(CODEC.decode(message), levels * scales, rtol=2**-8, atol=0)


def test_normal_values_have_the_error_of_the_optimal_quantizer():
    d = normal(1000)
    assert (d - CODEC.decode(CODEC.encode(d))).square().mean() == pytest.approx(0.1175, abs=0.002)  # Max 1960


def test_error_is_shorter_than_the_values_even_with_one_outlier():
    d = torch.eye(INT2_GROUP)
    assert ((d - CODEC.decode(CODEC.encode(d))).norm(dim=1) < 1).all()


@pytest.mark.parametrize("n_groups", [0, 1])
def test_zeros_stay_zero(n_groups):
    d = torch.zeros(n_groups, INT2_GROUP)
    assert torch.equal(CODEC.decode(CODEC.encode(d)), d)
