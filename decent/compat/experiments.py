"""The worker function that scripts/experiments.py had before scripts/lab/workers.py set the environment."""

import os
import runpy
import sys
from pathlib import Path


def work(command: list[str], errors: Path, env: dict[str, str]) -> None:
    """Run a module with its arguments in a forked worker."""
    os.dup2(os.open(errors, os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    os.environ.update(env)  # noqa: TID251
    sys.argv = command
    runpy.run_module(command[0], run_name="__main__")
