"""Faults that show only in a combination of keys, with which the search proves that it can fail."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import torch

from decent.diloco.streaming.stream import StreamingMean
from decent.run import loop
from decent.run.checkpoint.optimizer_state import OptimizerState
from tests.combinations import promises
from tests.combinations.space import Case, n_replicas
from tests.combinations.trial import Trial
from tests.support.injection import replacing


def forget_streaming_errors() -> None:
    """Leave the error feedback out of checkpoints."""

    @replacing(StreamingMean, "state")
    def state(original, mean, step):
        return {name: value for name, value in original(mean, step).items() if name != "errors"}


def keep_saved_hyperparameters() -> None:
    """Load the optimizer's settings from the checkpoint, instead of taking them from the configuration."""

    @replacing(OptimizerState, "_continue_group")
    def continue_group(_original, _state, _group, saved):
        return saved


def draw_in_evaluations() -> None:
    """Advance the random generator in every evaluation without restoring it, which changes the later dropout masks."""

    @replacing(loop, "set_rng_states")
    def set_rng_states(_original, _states, _device):
        torch.rand(1)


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
