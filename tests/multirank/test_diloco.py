"""DiLoCo in real gloo processes against the recursion of its paper, written down for all workers in one process."""

import copy

import pytest
import torch
from torch import nn

from decent import DiLoCo, World
from tests.multirank.workers import bytes_received, run_workers

N, EVERY, LR, MOMENTUM, N_STEPS = 3, 2, 0.7, 0.9, 7
SIZE = 70_000  # no multiple of what is encoded together


def update(rank, step):
    """Return what the inner optimizer of a worker adds in a step."""
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(100 * rank + step)) / 10


def train(model, until):
    """Return the worker's parameters after each step."""
    (p,), seen = model.module.parameters(), []
    for step in range(model.step, until):
        model.mix()
        with torch.no_grad():
            p += update(World.from_env().rank, step)
        model.exchange()
        seen.append(p.detach().flatten().clone())
    return seen


def new_model(**options):
    torch.manual_seed(World.from_env().rank)  # DiLoCo has to make them equal
    return DiLoCo(nn.Linear(SIZE, 1, bias=False), EVERY, LR, MOMENTUM, **options)


def train_and_resume(comm_dtype):
    """Return the first parameters and those after each step; whether a run that resumes between two outer steps ends at
    the same bits; where one ends that resumes after a change of workers, from the same parameters on all; and what
    arrives in an outer step, as a multiple of the parameters."""
    model = new_model(comm_dtype=comm_dtype)
    first = next(model.parameters()).detach().flatten().clone()
    before = bytes_received()
    seen = train(model, 5)
    received = (bytes_received() - before) / 2 / first.nbytes
    saved = copy.deepcopy((model.module.state_dict(), model.in_flight()))
    seen += train(model, N_STEPS)
    resumed = new_model(comm_dtype=comm_dtype)
    resumed.module.load_state_dict(saved[0])
    resumed.resume_exchange(saved[1])
    is_same = torch.equal(train(resumed, N_STEPS)[-1], seen[-1])
    resumed.module.load_state_dict({"weight": first[None]})
    resumed.resume_exchange({"gossip_every": None, "step": 4})
    return first, seen, is_same, train(resumed, 6)[-1], received


@pytest.mark.parametrize("comm_dtype", [None, torch.int8])
def test_outer_steps_follow_the_recursion_of_the_paper(launcher, comm_dtype):
    """Douillard et al. 2023, algorithm 1, with torch's SGD as the outer optimizer."""
    results = run_workers(launcher, N, train_and_resume, comm_dtype)
    common = results[0][0].clone()
    outer = torch.optim.SGD([common], lr=LR, momentum=MOMENTUM, nesterov=True)
    own = [common.clone() for _ in range(N)]
    near = {"atol": 2e-2 if comm_dtype else 1e-5, "rtol": 0}  # 127ths of a change, sent twice
    for step in range(N_STEPS):
        own = [x + update(rank, step) for rank, x in enumerate(own)]
        if (step + 1) % EVERY == 0:
            common.grad = sum(common - x for x in own) / N
            outer.step()
            own = [common.clone() for _ in range(N)]
            assert all(torch.equal(seen[step], results[0][1][step]) for _, seen, *_ in results)
        for x, (_, seen, *_) in zip(own, results, strict=True):
            torch.testing.assert_close(seen[step], x, **near)
    mean = sum(update(rank, step) for rank in range(N) for step in (4, 5)) / N
    for first, _, resumes_bit_by_bit, restarted, received in results:
        assert resumes_bit_by_bit
        assert received == pytest.approx(2 * (N - 1) / N / (4 if comm_dtype else 1), rel=0.05)
        torch.testing.assert_close(restarted, first + LR * (1 + MOMENTUM) * mean, **near)  # no older momentum
