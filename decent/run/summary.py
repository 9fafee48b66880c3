"""First lines of a run's log: what is trained, how, and with which batches."""

from typing import TYPE_CHECKING, Any

import torch
from loguru import logger

from decent.run import Config
from decent.runtime_model import plan_rounds
from decent.topology import count_moment_parts

if TYPE_CHECKING:
    from decent.run.start import Run


def log_setup(run: "Run", gpt: Any) -> None:
    """Log what is trained, how, and with which batches."""
    world, cfg, train, n_local = run.world, run.cfg, run.cfg.train, run.workers_per_node
    how = train.backend + (f" over {train.topology}" if train.backend == "decentdp" else "")
    how += f", islands of {train.island_size}" if train.island_size != 1 else ""
    n_decayed = sum(p.numel() for p in gpt.parameters() if p.ndim >= 2)
    tokens = train.global_batch_size * train.context_length
    if n_restarts := world.requeue_count + world.restart_count:
        logger.info(f"Restart number {n_restarts} of this run")
    workers = f"{world.world_size} workers" + (f", {n_local} on each node" if n_local > 1 else "")
    logger.info(f"{how}, {train.optim.name}; {workers}, {world.device.type}, torch {torch.__version__}")
    n, n_all = gpt.num_params(), gpt.num_params(non_embedding=False)
    logger.info(f"Parameters: {n:,} without positions, {n_all:,} with them; {n_decayed:,} with weight decay")
    each = ", ".join(map(str, world.shares)) or f"{train.global_batch_size / world.world_size:.4g}"
    size = f"{train.global_batch_size} sequences x {train.context_length} tokens = {tokens:,} tokens per step"
    logger.info(f"Global batch: {size}; each worker: {each}, of which {run.rows} at a time")
    if train.backend == "decentdp":
        warn_of_shared_cards(world.world_size, n_local, cfg)
    elif train.topology or train.average_moments_every != type(train)().average_moments_every:
        logger.info(f"train.topology and train.average_moments_every are without effect on {train.backend}")
    if train.averages_moments and world.world_size > 1:
        period = len(plan_rounds(world.world_size, n_local, train.workers_per_island(n_local), train.topology))
        n_parts = count_moment_parts(train.average_moments_every, 1, period)
        logger.info(f"Workers average up to 1/{n_parts} of the momentum in a step; the topology's period is {period}")


def warn_of_shared_cards(n: int, n_local: int, cfg: Config) -> None:
    """Warn if several workers of a node send their parameters through its network card at the same time."""
    topology = cfg.train.topology
    plans = (plan_rounds(n, n_local, size, topology) for size in (cfg.train.workers_per_island(n_local), n_local))
    now, then = (max(round_.sent.mean() for round_ in rounds) for rounds in plans)
    if now >= 2 * then > 0:
        sends = f"{topology} sends the parameters {now:g} x through each network card in one exchange"
        logger.warning(f'{sends}; with train.island_size = "node" {then:g} x')
