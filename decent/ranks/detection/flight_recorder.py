"""Dumping NCCL's flight recorder on request (docs/troubleshooting.md), which torch itself does not offer."""

import functools
import os
from pathlib import Path

import torch
from loguru import logger

from decent.ranks.waiting import start_daemon


@functools.cache
def dump_on_request(rank: int) -> None:
    """Dump the recorder whenever something is written to this rank's named pipe, if the user has asked for one."""
    prefix = os.environ.get("TORCH_NCCL_DEBUG_INFO_PIPE_FILE")
    if not prefix:
        return

    path = Path(f"{prefix}{rank}.pipe")
    try:
        path.unlink(missing_ok=True)
        os.mkfifo(path)
        pipe = os.open(path, os.O_RDWR)  # With a writer of its own, the pipe stays open between requests.
    except OSError as error:
        logger.warning(f"Cannot create {path} for TORCH_NCCL_DEBUG_INFO_PIPE_FILE: {error.strerror}")
        return

    def serve() -> None:
        while os.read(pipe, 1024):
            torch._C._distributed_c10d._dump_fr_trace_file(rank, backend="nccl2")  # pyright: ignore

    start_daemon(serve, name="flight recorder")
