"""DiLoCo in real gloo processes against the recursion of its paper, written down for all workers in one process."""

import pytest
import torch
from torch import nn

from decent import DiLoCo, World
from decent.checksum import are_equal
from tests.multirank.workers import bytes_received, in_workers

N, EVERY, LR, MOMENTUM, N_STEPS = 3, 2, 0.7, 0.9, 7
SIZE = 70_000  # no multiple of what is encoded together


def update(rank, step):
    """Return what the inner optimizer of a worker adds in a step."""
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(100 * rank + step)) / 10


def train(model, until):
    """Return the worker's parameters after a step."""
    for step in range(model.step, until):
        model.mix()
        model.module.weight.data += update(World.from_env().rank, step)
        model.exchange()
    return model.module.weight.detach().clone()


@in_workers(N)
def test_outer_steps_follow_the_recursion_of_the_paper():
    """Douillard et al. 2023, algorithm 1, with torch's SGD as the outer optimizer."""
    for dtype, atol in ((None, 1e-5), (torch.int8, 2e-2)):  # 127ths of a change, sent twice
        torch.manual_seed(rank := World.from_env().rank)  # DiLoCo has to make them equal
        model, resumed = (DiLoCo(nn.Linear(SIZE, 1, bias=False), EVERY, LR, MOMENTUM, dtype) for _ in range(2))
        first, common, before = train(model, 0), train(model, 0), bytes_received()
        outer, own = torch.optim.SGD([common], lr=LR, momentum=MOMENTUM, nesterov=True), [common] * N
        for done in range(1, N_STEPS + 1):
            own, found = [x + update(i, done - 1) for i, x in enumerate(own)], train(model, done)
            if done % EVERY == 0:
                common.grad, own = sum(common - x for x in own) / N, [common] * N
                outer.step()
                assert are_equal([found])
            torch.testing.assert_close(found, own[rank], atol=atol, rtol=0)
            if done == 5:  # between two outer steps
                resumed.module.load_state_dict(model.module.state_dict())
                resumed.resume_exchange(model.in_flight())
        received = (bytes_received() - before) / (N_STEPS // EVERY) / first.nbytes
        assert received == pytest.approx(2 * (N - 1) / N / (4 if dtype else 1), rel=0.05)
        assert torch.equal(train(resumed, N_STEPS), found)
        resumed.module.load_state_dict({"weight": first})  # as after a change of workers: no older momentum
        resumed.resume_exchange({"gossip_every": None, "step": 4})
        mean = sum(update(i, step) for i in range(N) for step in (4, 5)) / N
        torch.testing.assert_close(train(resumed, 6), first + LR * (1 + MOMENTUM) * mean, atol=atol, rtol=0)
