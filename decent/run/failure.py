"""Ending a rank after an error, with one line that says why."""

import json
import os
import signal
import sys
import time
import traceback
from concurrent import futures
from pathlib import Path
from typing import NoReturn

import torch
from loguru import logger

from decent.errors import SetupError
from decent.ranks.world import World
from decent.run.files import LINES, WRITER
from decent.run.ownership import free

GRACE_S = 5  # for files that are being written, and for W&B


def leave(world: World, error: BaseException) -> NoReturn:
    """Report an error, and exit the process at once.

    Process groups are not destroyed: on a GPU that waits for kernels, which may be waiting for a lost rank.
    """
    exit_code = getattr(error, "exit_code", 1)
    try:
        _report(world, error)
        _flush()
    finally:  # Exit even if stderr cannot be written.
        torchrun_would_retry = world.restart_count < world.max_restarts
        if exit_code == 2 and torchrun_would_retry:
            os.kill(os.getppid(), signal.SIGTERM)  # The same input would only fail again.
        os._exit(exit_code)


def _report(world: World, error: BaseException) -> None:
    message = _explain(error)
    logger.error(message)  # This goes to rank 0's terminal, and to the train.log of every disk.

    # Rank 0 prints every SetupError. Repeat one only on the node that caused it, which may have its own terminal.
    if isinstance(error, SetupError):
        should_print = error.rank == world.rank and world.rank >= world.local_world_size
    else:
        should_print = world.rank != 0
    if should_print:
        print(f"rank {world.rank}: {message}", file=sys.stderr)

    if world.error_file:  # torchrun ends its own report with this message.
        report = {"message": message, "extraInfo": {"timestamp": str(int(time.time()))}}
        Path(world.error_file).write_text(json.dumps({"message": report}))


def _explain(error: BaseException) -> str:
    """Return the reason in one line. For an unexpected error, print its traceback first."""
    if isinstance(error, torch.OutOfMemoryError):
        return "out of GPU memory: lower train.micro_batch_size, or set train.compile=true"
    if isinstance(error, MemoryError):
        return "out of memory: lower train.micro_batch_size, or start fewer workers on this machine"
    if isinstance(error, KeyboardInterrupt):
        return "stopped before the first step"

    if not hasattr(error, "exit_code"):
        traceback.print_exception(error)
    return str(error)


def _flush() -> None:
    """Give background writers a few seconds to finish, and release the run directory."""
    # Each executor has one thread, so an empty job is done when all earlier ones are.
    pending = [executor.submit(lambda: None) for executor in (WRITER, LINES)]
    wandb = sys.modules.get("wandb")
    if wandb is not None and wandb.run is not None:
        pending.append(futures.ThreadPoolExecutor().submit(wandb.finish, exit_code=1))
    futures.wait(pending, GRACE_S)

    free()
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            stream.flush()
