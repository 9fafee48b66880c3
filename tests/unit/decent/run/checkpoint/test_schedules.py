"""Real schedulers continue after a resume, whether they are replayed or saved, or else their change is noticed."""

import copy

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers

from decent.run.checkpoint.optimizer_state import OptimizerState
from decent.run.checkpoint.schedules import describe_scheduler, guess_initial_values, list_undone_changes

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")  # A replay comes first.

STOP_STEP = 6


def warm_up_and_decay(optimizer, n_steps):
    stages = [schedulers.LinearLR(optimizer, total_iters=3), schedulers.CosineAnnealingLR(optimizer, n_steps - 3)]
    return schedulers.SequentialLR(optimizer, stages, milestones=[3])


# Each with whether its saved state would undo a new length.
SCHEDULERS = {
    "cosine": (lambda optimizer, n: schedulers.CosineAnnealingLR(optimizer, n), True),
    "restarts": (lambda optimizer, n: schedulers.CosineAnnealingWarmRestarts(optimizer, n // 2), True),
    "linear": (lambda optimizer, n: schedulers.LinearLR(optimizer, 1.0, 0.1, n), True),
    "polynomial": (lambda optimizer, n: schedulers.PolynomialLR(optimizer, n), True),
    "one cycle": (lambda optimizer, n: schedulers.OneCycleLR(optimizer, 0.5, n + 1), True),
    "milestones": (lambda optimizer, n: schedulers.MultiStepLR(optimizer, [2, n // 2]), True),
    "sequence": (warm_up_and_decay, True),
    "lambda": (lambda optimizer, n: schedulers.LambdaLR(optimizer, lambda i: 1 - i / n), False),
    "exponential": (lambda optimizer, _: schedulers.ExponentialLR(optimizer, 0.9), False),
    "steps": (lambda optimizer, _: schedulers.StepLR(optimizer, 4), False),
    "cyclic": (lambda optimizer, _: schedulers.CyclicLR(optimizer, 0.1, 0.5, 4), False),
}
EACH_SCHEDULER = pytest.mark.parametrize(("make", "saves_length"), SCHEDULERS.values(), ids=SCHEDULERS)


class Program:
    def __init__(self, make, n_steps, *, lr=0.1):
        module = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(module.parameters(), lr=lr, momentum=0.9)
        self.scheduler = make(self.optimizer, n_steps)
        self.state = OptimizerState(self.optimizer, {"": module}, settings=(), parts={"scheduler": self.scheduler})

    def advance(self, n_steps):
        for _ in range(n_steps):
            self.scheduler.step()
        return self

    @property
    def settings(self):
        [group] = self.optimizer.param_groups
        return float(group["lr"]), group["momentum"]

    def load(self, stopped):
        self.state.load_(copy.deepcopy(stopped.state.state_dict()))
        return self


@EACH_SCHEDULER
@pytest.mark.parametrize("n_steps", [10, 20])
def test_replayed_scheduler_follows_the_new_length(make, saves_length, n_steps):
    resumed = Program(make, n_steps).load(Program(make, 10).advance(STOP_STEP))
    assert resumed.settings == Program(make, n_steps).settings

    resumed.advance(STOP_STEP).state.continue_schedule_()
    assert resumed.advance(2).settings == Program(make, n_steps).advance(STOP_STEP + 2).settings


@EACH_SCHEDULER
@pytest.mark.parametrize("n_steps", [10, 20])
@pytest.mark.parametrize("has_record", [True, False], ids=["today", "0.16"])
def test_saved_scheduler_continues_unless_it_would_undo_a_new_length(make, saves_length, n_steps, has_record):
    stopped = Program(make, 10).advance(STOP_STEP)
    saved = stopped.scheduler.state_dict()
    resumed = Program(make, n_steps).load(stopped)
    resumed.scheduler.load_state_dict(saved)
    resumed.state.continue_schedule_()

    changes = list_undone_changes(
        earlier=stopped.state.schedulers["scheduler"] if has_record else guess_initial_values(saved),
        built=resumed.state.schedulers["scheduler"],
        loaded=describe_scheduler(resumed.scheduler.state_dict()),
    )
    assert bool(changes) == (saves_length and n_steps != 10)
    if not changes:
        assert resumed.advance(2).settings == Program(make, n_steps).advance(STOP_STEP + 2).settings


@pytest.mark.parametrize("is_replayed", [False, True])
def test_rate_in_a_tensor_stays_that_tensor(is_replayed):
    make, _ = SCHEDULERS["exponential"]
    stopped = Program(make, 10, lr=torch.tensor(0.1)).advance(STOP_STEP)
    rate = torch.tensor(0.1)
    resumed = Program(make, 10, lr=rate).load(stopped)
    assert rate == 0.1

    resumed.advance(STOP_STEP * is_replayed).state.continue_schedule_()
    assert resumed.optimizer.param_groups[0]["lr"] is rate
    assert resumed.settings == stopped.settings


def test_state_that_is_saved_before_the_loop_has_the_scheduled_rate():
    make, _ = SCHEDULERS["exponential"]
    stopped = Program(make, 10).advance(STOP_STEP)
    resumed = Program(make, 10).load(stopped)
    assert resumed.state.state_dict()["param_groups"][0]["lr"] == stopped.settings[0]
    assert resumed.settings[0] == 0.1
