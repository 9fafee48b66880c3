"""A fault of the workers that a study starts, for `inject_at_startup`. See startup.py for what it may import."""

import itertools
import signal
import time

from tests.support.faults.startup import after_every_update
from tests.support.injection import arm, current_rank


def kill_rank_1_after_checkpoint(unfinished, *, step):
    """Make rank 1 wait in this step until a run in the directory `unfinished` has a checkpoint, and then kill it."""
    strike = arm()
    steps = itertools.count(1)

    @after_every_update
    def kill(_optimizer):
        if next(steps) != step or current_rank() != 1:
            return

        signal.alarm(60)  # This ends the wait if no checkpoint is written.
        while not any(unfinished.glob("*/run/checkpoint/*/index.json")):
            time.sleep(0.05)
        strike()
        signal.raise_signal(signal.SIGKILL)
