"""With per-worker batch sizes, every backend computes the weighted mean. The expected values are worked out by hand."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import AllReduceDP, DecentDP, DiLoCo
from tests.multirank.workers import in_workers

pytestmark = pytest.mark.extended

SHARES = (1, 2, 5)
VALUES = (0, 8, 16)  # Their unweighted mean is 8.
MEAN = 12  # (1 * 0 + 2 * 8 + 5 * 16) / 8


def zeros():
    module = nn.Linear(1024, 3, bias=False)
    nn.init.zeros_(module.weight)
    return module


def weighted_in_both_ways(wrap):
    """Yield a model that got the shares as an argument, and one that got them from weigh() in place of others."""
    yield wrap(zeros(), shares=SHARES)

    model = wrap(zeros(), shares=SHARES[::-1])
    model.weigh(SHARES)
    yield model


def step_to_values(model):
    model.mix()
    model.module.weight.data.fill_(VALUES[dist.get_rank()])
    model.exchange()


def assert_all_equal(tensor, value, atol=1e-5):
    torch.testing.assert_close(tensor, torch.full_like(tensor, value), atol=atol, rtol=0)


@in_workers(3)
def test_gossip_reaches_the_weighted_mean():
    for topology, after_one_round in (("complete", [MEAN] * 3), ("ring", [0, 96 / 7, 96 / 7])):  # Ranks 1 and 2 pair.
        for model in weighted_in_both_ways(partial(DecentDP, topology=topology)):
            step_to_values(model)
            with model.averaged():
                assert_all_equal(model.module.weight, MEAN)
            model.mix()
            assert_all_equal(model.module.weight, after_one_round[dist.get_rank()])

    for comm_dtype in ("bfloat16", "int8", "int1"):
        for model in weighted_in_both_ways(partial(DecentDP, topology="ring", comm_dtype=comm_dtype)):
            step_to_values(model)
            for _ in range(60):
                model.mix()
                model.exchange()
            model.wait()
            assert_all_equal(model.module.weight, MEAN, atol=0.1)


@in_workers(3)
def test_diloco_steps_to_the_weighted_mean():
    for comm_dtype, atol in (("float32", 1e-5), ("int8", 0.15)):  # int8 rounds twice, each time by up to 0.4%.
        for model in weighted_in_both_ways(partial(DiLoCo, every=2, lr=1, momentum=0, comm_dtype=comm_dtype)):
            step_to_values(model)
            with model.averaged():
                assert_all_equal(model.module.weight, MEAN)
            step_to_values(model)
            assert_all_equal(model.module.weight, MEAN, atol)


@in_workers(3)
def test_ddp_gives_the_gradient_of_the_global_batch():
    """The loop divides by the mean local batch size, as train.py does, so weigh() must not weight the ranks again."""
    model = AllReduceDP(zeros(), torch.device("cpu"))
    model.weigh(SHARES)

    rank = dist.get_rank()
    batch = torch.full((SHARES[rank], 1024), float(VALUES[rank]))
    (model(batch).sum() / (sum(SHARES) / 3)).backward()
    model.mix()
    assert_all_equal(model.module.weight.grad, MEAN)
