"""A friend's desktop under a real `decent join`, whose workers sleep in place of computing.

A test makes it unwell by creating a file in its working directory:

    game     it computes ten times more slowly
    glitch   its gradients are NaN
    broken   its workers fail at import

The workers import this module before anything else, so it must not import the project, which they take from a snapshot.
"""

import os
import sys
import time
from pathlib import Path

from tests.support.mishaps import when_worker_starts

SEQUENCE_S = 0.02
GAME_FACTOR = 10


def become_desktop(directory: Path) -> None:
    """Make the workers of the tests.support.machines.Machine in this directory call `patch_worker`."""
    root = Path(__file__).parents[2]
    lines = [
        'if "DECENT_JOIN_NOTES" in os.environ:',
        f"    sys.path.append({str(root)!r})",
        f"    from {__name__} import patch_worker",
        "    patch_worker()",
    ]
    with open(directory / "sitecustomize.py", "a") as file:
        print(*lines, sep="\n", file=file)


def patch_worker() -> None:
    import torch

    def break_imports():
        if os.path.exists("broken"):
            sys.modules["model"] = None

    when_worker_starts(break_imports)

    def after_forward(module, inputs, outputs):
        if type(module).__name__ != "GPT" or not module.training:
            return

        if not os.path.exists("hurry"):
            time.sleep(len(inputs[0]) * SEQUENCE_S * (GAME_FACTOR if os.path.exists("game") else 1))
        if os.path.exists("glitch"):
            _, loss = outputs
            loss.register_hook(lambda gradient: gradient * torch.nan)

    torch.nn.modules.module.register_module_forward_hook(after_forward)
