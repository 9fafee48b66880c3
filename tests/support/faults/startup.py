"""Faults of the processes that torchrun, SLURM or `decent join` starts, for `inject_at_startup`.

Every Python process of a machine calls these before anything else. So this module must import neither torch nor the
project at its top: a command would start slowly, and a worker of `decent join` takes the project from a snapshot.

Most of them strike only while a file is in the working directory, with which the test chooses the moment.
"""

import contextvars
import functools
import glob
import math
import os
import re
import signal
import sys
import time

from tests.support.injection import arm, replacing

MODULE_OF_THE_COMMAND = "scripts.joining.join_newcomer"  # `decent join` imports it after torch, and no worker does.
MODULE_OF_TRAINING = "decent.run.start"

DESKTOP_SEQUENCE_S = 0.02
GAME_FACTOR = 10


# --- Moments. Each is a decorator that schedules its function. ---


def before_import(module_name):
    """Call the function before a module is first imported. An audit hook would slow the whole process by a tenth."""
    context = contextvars.copy_context()  # The function may arm a fault on behalf of the current injection.
    pending = {module_name}

    def schedule(function):
        class Watcher:
            def find_spec(self, name, path, target=None):
                if name in pending:
                    pending.clear()
                    context.run(function)

        sys.meta_path.insert(0, Watcher())

    return schedule


def when_worker_starts(function):
    """Call the function when this process becomes a worker. A spare does when it gets its rank, and a command never."""

    original = os.putenv  # `replacing` would require a call, which only a spare makes.

    def putenv(name, value):
        if name == b"RANK":
            function()
        original(name, value)

    is_spare = "LOCAL_RANK" in os.environ and "RANK" not in os.environ
    if is_spare:
        os.putenv = putenv
    elif "DECENT_JOIN_NOTES" in os.environ:
        function()


def after_every_update(function):
    """Call the function with the optimizer after each of its steps."""

    @before_import(MODULE_OF_TRAINING)
    def register():
        from torch.optim.optimizer import register_optimizer_step_post_hook

        register_optimizer_step_post_hook(lambda optimizer, *_: function(optimizer))


def is_first_attempt():
    """Return whether SLURM has not requeued this job."""
    return "SLURM_RESTART_COUNT" not in os.environ


# --- Speed ---


def pace_steps(directory, *, step_s):
    """Add this much time to each step, until there is a file "hurry" in the directory, or SLURM requeues the job.

    A tiny model would otherwise train as fast as it can, and starve the processes that are starting.
    """
    if not is_first_attempt():
        return

    @after_every_update
    def pause(_):
        if not (directory / "hurry").exists():
            time.sleep(step_s)


def act_as_desktop():
    """Make the workers sleep in place of computing, until there is a file "hurry".

    With a file "game" they take ten times as long, and with "glitch" their gradients are NaN.
    """
    if "DECENT_JOIN_NOTES" not in os.environ:
        return

    import torch

    def after_forward(module, inputs, outputs):
        if type(module).__name__ != "GPT" or not module.training:
            return

        if not os.path.exists("hurry"):
            factor = GAME_FACTOR if os.path.exists("game") else 1
            time.sleep(len(inputs[0]) * DESKTOP_SEQUENCE_S * factor)
        if os.path.exists("glitch"):
            _, loss = outputs
            loss.register_hook(lambda gradient: gradient * torch.nan)

    torch.nn.modules.module.register_module_forward_hook(after_forward)


def stall_checkpoints(*, after_step):
    """Make the first attempt of a SLURM job hang in writing any later checkpoint."""
    strike = arm()

    @replacing(os, "fsync")
    def fsync(original, fd):
        step = os.readlink(f"/proc/self/fd/{fd}").partition("/checkpoint/step-")[2][:9]
        if step and int(step) > after_step and is_first_attempt():
            strike()
            time.sleep(3600)
        original(fd)


def stall_all_but_the_first_state():
    """Make the first attempt of a SLURM job take its checkpoints for large, and hang in writing a whole one."""
    strike = arm()

    @after_every_update
    def count_as_large(_):
        sys.modules["decent.run.checkpoint.writer"]._MIN_BYTES = 0

    @replacing(os, "fsync")
    def fsync(original, fd):
        is_in_whole_checkpoint = re.search(r"/checkpoint/step-\d+/", os.readlink(f"/proc/self/fd/{fd}"))
        if is_in_whole_checkpoint and is_first_attempt():
            strike()
            time.sleep(3600)
        original(fd)


# --- Failing workers ---


def fail_steps_on_demand():
    """Make every step fail while there is a file "crash"."""
    strike = arm()

    @after_every_update
    def fail(_):
        if os.path.exists("crash"):
            strike()
            raise RuntimeError("this machine is broken")


def fill_gpu_on_demand():
    """Make every step run out of memory while there is a file "full_gpu"."""
    strike = arm()

    @after_every_update
    def fail(_):
        if os.path.exists("full_gpu"):
            strike()
            raise sys.modules["torch"].OutOfMemoryError("CUDA out of memory")


def diverge_on_demand(*, from_step=0):
    """Make a parameter NaN in every step from this one on, while there is a file "diverge"."""
    strike = arm()

    @after_every_update
    def diverge(optimizer):
        p = optimizer.param_groups[0]["params"][0]
        if os.path.exists("diverge") and optimizer.state[p]["step"] >= from_step:
            strike()
            p.data.fill_(math.nan)


def break_imports_on_demand():
    """Make workers fail in train.py's imports, as after the removal of a package, while there is a file "broken"."""
    strike = arm()

    @when_worker_starts
    def break_imports():
        if os.path.exists("broken"):
            strike()
            sys.modules["model"] = None


# --- The command `decent join` ---


def vanish_in_the_rendezvous():
    """Kill the command after it has got a place in a round, and before its workers have ranks.

    That happens only if there is a file "power_failure".
    """
    strike = arm()

    @before_import("torch.distributed.elastic.agent.server.local_elastic_agent")
    def patch():
        from torch.distributed.elastic.agent.server.api import SimpleElasticAgent

        @replacing(SimpleElasticAgent, "_assign_worker_ranks")
        def assign_ranks(original, *args):
            if os.path.exists("power_failure"):
                strike()
                os.kill(os.getpid(), signal.SIGKILL)
            return original(*args)


def press_ctrl_c_during_a_write():
    """Interrupt the command once there is a file "ctrl_c", while it writes join.json. It survives an error there."""
    strike = arm()

    def interrupt(event, arguments):
        if event == "open" and ".join.json." in str(arguments[0]) and os.path.exists("ctrl_c"):
            strike()
            os.remove("ctrl_c")
            signal.raise_signal(signal.SIGINT)

    @before_import(MODULE_OF_THE_COMMAND)
    def patch():
        sys.addaudithook(interrupt)


def retry_memory_sooner():
    @before_import(MODULE_OF_THE_COMMAND)
    def patch():
        from scripts.joining import join_workers

        join_workers.MEMORY_RETRY_S = 10


def skip_hours_on_demand():
    """Advance the clock of the first machine's quarantine by an hour for each file named hour*."""

    def clock():
        return time.monotonic() + 3600 * len(glob.glob("hour*"))

    @before_import(MODULE_OF_THE_COMMAND)
    def patch():
        from decent.join.quarantine import Quarantine

        Quarantine.__init__ = functools.partialmethod(Quarantine.__init__, clock=clock)
