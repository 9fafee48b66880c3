"""Compares a run of examples/plain_train.py with one of train.py."""

import torch

from tests.support.checkpoints import saved_states
from tests.support.launcher import EVALUATION, ROOT

PLAIN_TRAIN_PY = ROOT / "examples/plain_train.py"

# With Adam's usual epsilon, rounding noise in a gradient that is almost zero would cause a full-size step.
LARGE_EPS = "train.optim.eps=1e-4"


def saved_model_path(plain):
    [path] = plain.log_dir.glob("plain-*.pth")
    return path


def logged_evaluations(run):
    """Return the step and both losses of each evaluation in rank 0's output."""
    return [tuple(map(float, fields[:3])) for fields in EVALUATION.findall(run.stderr[0])]


def assert_same_training(plain, reference):
    """Assert that the final mean model and the logged losses are train.py's, up to rounding."""
    models = [state["model"] for state in saved_states(reference) if "model" in state]
    mean = {name: torch.stack([model[name] for model in models]).mean(0) for name in models[0]}

    saved = torch.load(saved_model_path(plain), map_location="cpu")
    torch.testing.assert_close(saved["model"], mean, rtol=0, atol=1e-5)
    torch.testing.assert_close(logged_evaluations(plain), logged_evaluations(reference), rtol=0, atol=1e-5)
