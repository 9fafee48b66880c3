"""Faults that show only in a combination of keys, with which the search proves that it can fail.

Each function runs in a worker before train.py, so it does its own imports.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

from tests.combinations import promises
from tests.combinations.space import Case, n_replicas
from tests.combinations.trial import Trial


def forget_streaming_errors() -> None:
    """Leave the error feedback out of checkpoints."""
    from decent.streaming.stream import StreamingMean

    def state(self, step, original=StreamingMean.state):
        return {name: value for name, value in original(self, step).items() if name != "errors"}

    StreamingMean.state = state


def keep_saved_hyperparameters() -> None:
    """Load the optimizer's settings from the checkpoint, instead of taking them from the configuration."""
    from decent.run.checkpoint.optimizer_state import OptimizerState

    OptimizerState._continue_group = lambda self, group, saved: saved


def draw_in_evaluations() -> None:
    """Advance the random generator in every evaluation, which changes the later dropout masks."""
    import torch

    from decent.run.evaluator import Evaluator

    def record(*args, original=Evaluator.record):
        torch.rand(1)
        original(*args)

    Evaluator.record = record


class Planted(NamedTuple):
    fault: Callable[[], None]
    promise: Callable[[Trial], None]  # the one that it breaks
    shows_in: Callable[[Case], object]


PLANTED = (
    Planted(
        forget_streaming_errors,
        promises.resumes,
        lambda case: case["method"] == "streaming" and n_replicas(case) > 1 and case["stop"].startswith("SIG"),
    ),
    Planted(
        keep_saved_hyperparameters,
        functools.partial(promises.follows_a_change, name="train.optim.weight_decay", value=0),
        lambda case: case["train.optim.weight_decay"],
    ),
    Planted(
        draw_in_evaluations,
        promises.bystanders_change_nothing,
        lambda case: case["model.dropout"],
    ),
)
