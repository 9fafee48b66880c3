"""Sequences of a step that each worker takes: equally many, as many as it is told to, or so many that all end together.

Speed is measured by passes without other workers, before the first step: shares may change only while all are equal.
"""

import heapq
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from loguru import logger

from decent.ranks.world import World
from decent.run import Config
from decent.run.rows import choose_rows, run_pass

if TYPE_CHECKING:
    from decent.run.start import Run

PASSES = 3  # whose fastest counts, after one that compiles
WORTH = 1.1  # times as fast: what the log tells of


def configured_shares(cfg: Config, world: World) -> tuple[int, ...]:
    """Return the sequences of each worker as train.shares has them: () if they are equal. A collective."""
    shares, size, n = cfg.train.shares, cfg.train.global_batch_size, world.world_size
    if shares == "equal":
        return ()
    if size < n:
        raise ValueError(f"train.global_batch_size = {size} is less than a sequence for each of {n} workers")
    if shares == "auto":
        return (1,) * n  # until they are measured
    nodes = [*accumulate(rank == 0 for rank in world.all_gather(world.local_rank))]  # the number of each worker's
    if len(shares) == n:
        return divide(size, [1 / share for share in shares])
    if len(shares) == nodes[-1]:
        return divide(size, [nodes.count(node) / shares[node - 1] for node in nodes])
    by_node = f", or {nodes[-1]}, one for each node" if 1 < nodes[-1] < n else ""
    numbers = f"{n} numbers, one for each worker{by_node}"
    given = ", ".join(f"{share:g}" for share in shares)
    raise ValueError(f"train.shares = [{given}] has {len(shares)} numbers: this run needs {numbers}")


def divide(n: int, seconds: Sequence[float]) -> tuple[int, ...]:
    """Return how many of n sequences each worker takes, at least one, if one takes it so many seconds.

    The last worker ends as early as it can: each sequence goes to the one that would be the first to end it.
    """
    shares = [1] * len(seconds)
    ends = [(2 * s, rank) for rank, s in enumerate(seconds)]  # of another sequence
    heapq.heapify(ends)
    for _ in range(n - len(shares)):
        end_s, rank = ends[0]
        shares[rank] += 1
        heapq.heapreplace(ends, (end_s + seconds[rank], rank))
    return tuple(shares)


def share_out(run: "Run", model: Any, dataset: Any, autocast: Any, kept: dict[str, Any]) -> "Run":
    """Return the run with the sequences that each worker takes in a step, and how many of them at a time.

    A collective, after a checkpoint is loaded, of which `kept` are the numbers that a run goes on with.
    """
    cfg, world = run.cfg, run.world

    def with_shares(shares: tuple[int, ...]) -> "Run":
        new = replace(world, shares=shares)
        mean_rows = new.mean_rows(cfg.train.global_batch_size, model.island_size)
        return replace(run, world=new, rows=choose_rows(cfg, new, model, dataset, autocast, kept), mean_rows=mean_rows)

    run = with_shares(kept.get("shares", world.shares))
    may_hint = cfg.train.shares == "equal" and model.step == 0 and world.world_size > 1
    may_hint &= world.has_other_nodes or world.device.type == "cuda"  # the cores of one machine are alike
    if "shares" in kept or not (cfg.train.shares == "auto" or may_hint):
        return run
    seconds = world.all_gather(_time_sequence(lambda: run_pass(run.rows, model, dataset, autocast, world), run))
    model.zero_grad()
    equal = divide(size := cfg.train.global_batch_size, [1.0] * world.world_size)
    shares = divide(size, seconds)
    now_ms, then_ms = (1e3 * max(n * s for n, s in zip(split, seconds, strict=True)) for split in (equal, shares))
    if cfg.train.shares == "auto":
        kept["shares"] = shares
        if shares[world.rank] > equal[world.rank]:
            kept.pop("rows", None)  # more of them may fit at a time
        with world.raise_on_all_ranks():  # eight bits do not go with every topology
            model.weigh(shares)
        run = with_shares(shares)
        computes = f'train.shares = "auto": all workers compute for {then_ms:,.0f} ms in a step'
        logger.info(f"{computes}; with equal shares the slowest would take {now_ms:,.0f} ms")
    elif now_ms > WORTH * then_ms:
        slowest = f"rank {seconds.index(max(seconds))} takes {max(seconds) / min(seconds):.1f} times as long"
        advice = f'with train.shares = "auto" a step would take {then_ms:,.0f} ms, not {now_ms:,.0f}'
        logger.info(f"{slowest} for a sequence as the fastest: {advice}")
    return run


def _time_sequence(compute: Callable[[], object], run: "Run") -> float:
    """Return the seconds that a sequence takes on this worker, while all others compute too."""
    times_s = []
    for _ in range(1 + PASSES):
        run.world.all_gather(None)
        start_s = time.perf_counter()
        compute()
        run.world.synchronize()
        times_s.append(time.perf_counter() - start_s)
    return min(times_s[1:]) / run.rows
