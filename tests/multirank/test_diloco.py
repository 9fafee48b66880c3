"""Compares DiLoCo in real gloo processes with a single-process implementation of the paper's algorithm."""

import warnings

import pytest
import torch
from torch import nn

from decent import DiLoCo, World
from decent.diloco import blocking
from decent.ranks.collectives import are_equal
from tests.multirank.workers import bytes_received, in_workers

N = 3
EVERY = 2
LR = 0.7
MOMENTUM = 0.9
N_STEPS = 7
SIZE = 200_000  # not a multiple of the quantization block


def update(rank, step):
    """Return what the inner optimizer of a worker adds in a step."""
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(100 * rank + step)) / 10


def train(model, until):
    """Train until a step, and return a copy of the worker's parameters."""
    for step in range(model.step, until):
        model.mix()
        model.module.weight.data += update(World.from_env().rank, step)
        model.exchange()
    return model.module.weight.detach().clone()


@pytest.mark.linux
@in_workers(N)
def test_outer_steps_match_the_algorithm_in_the_paper():
    """Douillard et al. 2023, algorithm 1, with torch's SGD as the outer optimizer."""
    blocking.SCRATCH_NUMEL = 2**17  # Like GPT-2, the model then takes several pieces.
    for dtype, atol in ((None, 1e-5), (torch.int8, 2e-2)):  # int8 quantizes each change twice.
        rank = World.from_env().rank
        torch.manual_seed(rank)  # DiLoCo must synchronize the initial weights.
        model, resumed = (DiLoCo(nn.Linear(SIZE, 1, bias=False), EVERY, LR, MOMENTUM, dtype) for _ in range(2))
        initial = train(model, 0)
        before = bytes_received()

        global_weights = initial.clone()
        outer = torch.optim.SGD([global_weights], lr=LR, momentum=MOMENTUM, nesterov=True)
        replicas = [global_weights] * N
        for steps_done in range(1, N_STEPS + 1):
            replicas = [x + update(i, steps_done - 1) for i, x in enumerate(replicas)]
            found = train(model, steps_done)
            if steps_done % EVERY == 0:
                global_weights.grad = sum(global_weights - x for x in replicas) / N
                outer.step()
                replicas = [global_weights] * N
                assert are_equal([found])
            torch.testing.assert_close(found, replicas[rank], atol=atol, rtol=0)
            if steps_done == 5:  # between two outer steps
                resumed.module.load_state_dict(model.module.state_dict())
                resumed.resume_exchange(model.in_flight())

        received = (bytes_received() - before) / (N_STEPS // EVERY) / initial.nbytes
        assert received == pytest.approx(2 * (N - 1) / N / (4 if dtype else 1), rel=0.05)
        assert torch.equal(train(resumed, N_STEPS), found)

        # After a change of the world size, the outer momentum starts from zero.
        resumed.module.load_state_dict({"weight": initial})
        resumed.resume_exchange({"gossip_every": None, "step": 4})
        mean = sum(update(i, step) for i in range(N) for step in (4, 5)) / N
        torch.testing.assert_close(train(resumed, 6), initial + LR * (1 + MOMENTUM) * mean, atol=atol, rtol=0)


@in_workers(N)
def test_small_tensors_move_to_the_exact_weighted_mean():
    shares = (1, 2, 5)
    rank = World.from_env().rank
    for dtype in (None, torch.int8):
        model = DiLoCo(nn.Linear(64, 32), every=1, lr=LR, momentum=MOMENTUM, comm_dtype=dtype, shares=shares)
        bias, weight = model.module.bias, model.module.weight
        expected_bias, initial_weight = bias.detach().clone(), weight.detach().clone()

        for step in range(3):
            model.mix()
            bias.data += update(rank, step)[:32]
            weight.data += 1
            model.exchange()

            expected_bias += sum(share * update(i, step)[:32] for i, share in enumerate(shares)) / sum(shares)
            torch.testing.assert_close(bias.detach(), expected_bias, atol=1e-6, rtol=0)
        assert (weight - initial_weight).min() > 4  # The matrix has momentum: its plain mean would have moved by 3.


@in_workers(N)
def test_without_the_exemption_small_tensors_take_the_outer_step_of_the_paper():
    model = DiLoCo(nn.Linear(4, 32), every=1, lr=LR, momentum=MOMENTUM, exempt_small=False)
    bias = model.module.bias
    expected = bias.detach().clone()
    outer = torch.optim.SGD([expected], lr=LR, momentum=MOMENTUM, nesterov=True)

    for step in range(3):
        model.mix()
        bias.data += update(World.from_env().rank, step)[:32]
        model.exchange()

        expected.grad = -sum(update(i, step)[:32] for i in range(N)) / N
        outer.step()
        torch.testing.assert_close(bias.detach(), expected, atol=1e-6, rtol=0)


@in_workers(1)
def test_rates_that_apply_to_no_tensor_get_a_warning():
    def warns(module, **options):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            DiLoCo(module, **options)
        return any("exempt_small=False" in str(warning.message) for warning in caught)

    frozen_base = nn.Sequential(nn.Linear(64, 64).requires_grad_(False), nn.Linear(64, 1))
    assert warns(nn.Linear(8, 8), lr=0.7)
    assert warns(nn.Linear(8, 8), streaming=True, momentum=0.5)
    assert warns(frozen_base, lr=0.7)

    assert not warns(nn.Linear(8, 8))
    assert not warns(nn.Linear(8, 8), lr=1, momentum=0)
    assert not warns(nn.Linear(8, 8), lr=0.7, exempt_small=False)
    assert not warns(nn.Linear(64, 64), lr=0.7)

    with pytest.raises(ValueError, match="exempt_small = 'no'"):
        DiLoCo(nn.Linear(8, 8), exempt_small="no")
