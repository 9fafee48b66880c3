"""The workers of one machine under `decent join`: how many there are, their rehearsal, and their training."""

import argparse
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import tomli_w
import torch
from loguru import logger

from config import Config
from decent.errors import PeerError
from decent.join import admission, agent
from decent.join.attempt import LacksMemory
from decent.join.machine import Machine
from decent.join.run_facts import RunFacts
from decent.join.workers import Program
from decent.ranks.detection.liveness import LINK_S
from decent.settings.config_file import Table
from scripts.joining import join_settings

TRAIN_PY = Path(__file__).resolve().parents[2] / "train.py"
RETRY_S: float = 2  # between two attempts to reach the first machine
MEMORY_RETRY_S = 60  # between two rehearsals while GPU memory is short

_SHORTAGE = "its GPU is out of memory, which another program may hold"


def count_workers(args: argparse.Namespace, cfg: Config) -> int:
    """Return the number of workers to start on this machine. Raises a ValueError if its devices do not allow that."""
    if cfg.train.device == "mps":
        raise ValueError('train.device = "mps" is for a single worker, which nobody can join: pass train.device=cpu')

    n_gpus = count_gpus(cfg)
    if args.workers and 0 < n_gpus < args.workers:
        raise ValueError(f"--workers {args.workers} exceeds the number of GPUs: pass at most --workers {n_gpus}")
    return args.workers or n_gpus or 1


def count_gpus(cfg: Config) -> int:
    return 0 if cfg.train.device == "cpu" else torch.cuda.device_count()


def train(machine: Machine, settings: Table, store_port: int) -> bool:
    """Run this machine's workers. Return True when the run has finished, or False if the connection was lost."""
    assert machine.notes.directory is not None
    settings_path = machine.notes.directory / "settings.toml"
    settings_path.write_text(tomli_w.dumps(settings), encoding="utf-8")
    cfg = join_settings.to_config(settings)
    silence_limit_s = cfg.train.silence_limit_s or LINK_S

    program = Program(TRAIN_PY, (str(settings_path),), compiles=cfg.train.compile)
    try:
        agent.run_program(machine, program, store_port=store_port, silence_limit_s=silence_limit_s)
    except PeerError as error:
        logger.warning(f"Lost the connection to {'a machine' if machine.is_first else machine.first_address}: {error}")
        time.sleep(RETRY_S)
        return False
    return True


def rehearse(
    settings: Table, run: RunFacts, n_workers: int, *, meanwhile: Callable[[], object], takes_step: bool = False
) -> RunFacts:
    """Start train.py on this machine alone, and return what it says of itself. Raises a ValueError if it fails.

    Args:
        takes_step: whether all workers train for one step and evaluate, as they always do with train.compile.
    """
    cfg = join_settings.to_config(settings)
    takes_step = takes_step or cfg.train.compile
    has_gpus = count_gpus(cfg) > 0
    rehearsal = join_settings.settings_of_rehearsal(settings, run, n_workers, has_gpus=has_gpus, takes_step=takes_step)
    return admission.rehearse(
        TRAIN_PY,
        tomli_w.dumps(rehearsal),
        Path(cfg.log_dir),
        meanwhile=meanwhile,
        n_workers=n_workers if takes_step else 1,  # Each GPU has its own memory, and its own compiled kernels.
        until_evaluated=takes_step,
    )


def wait_for_memory(settings: Table, run: RunFacts, n_workers: int, *, report: Callable[[str], object]) -> bool:
    """Try a step on this machine alone until its GPUs have room for it. Raises a ValueError at any other failure.

    Return whether any attempt ran out of memory. If none did, waiting may not help: the real run may need more memory
    than a step on one machine does.

    Args:
        report: is called about once a second, with the reason why this machine does not train.
    """
    logger.info("Trying a step on this machine alone, to see whether its GPU has room")
    has_waited = False
    while True:
        try:
            rehearse(settings, run, n_workers, meanwhile=partial(report, _SHORTAGE), takes_step=True)
            return has_waited
        except LacksMemory:
            if not has_waited:
                logger.warning(f"This machine tries again every {MEMORY_RETRY_S} s, until Ctrl-C: {_SHORTAGE}")
            has_waited = True

        for _ in range(MEMORY_RETRY_S):
            report(_SHORTAGE)
            time.sleep(1)
