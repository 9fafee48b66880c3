"""Prepares the workers of test_rehearsal.py. The rules of tests/support/faults/startup.py apply."""

import sys
import time

from tests.support.faults.startup import is_first_attempt


def set_up_worker():
    """Make up for a null GPU, which computes no values and takes no time."""
    if sys.orig_argv[1:3] != ["-u", "train.py"]:
        return

    from torch.optim.optimizer import register_optimizer_step_post_hook

    from tests.null_gpu.watch import supply_values

    supply_values()
    if is_first_attempt():  # Steps of a second make it outlast its time limit.
        register_optimizer_step_post_hook(lambda *_: time.sleep(1))
