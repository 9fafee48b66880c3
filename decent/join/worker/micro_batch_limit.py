"""Finding a GPU's largest micro-batch size once, although its local batch size changes with the members."""

from contextlib import suppress
from functools import partial

import torch
from torch.optim import Optimizer

from decent.backend import Backend
from decent.ranks.world import World
from decent.run import Config
from decent.run.hardware import memory, micro_batch
from decent.run.hardware.micro_batch import RunPass
from decent.run.progress import announce

_RESERVED_MACHINES = 8  # With more, int1 needs a further copy of its state, and the search is repeated if it must.
_FIRST_DYNAMIC_SIZE = 8  # A graph for all batch sizes is tuned for the first one, so that should be a typical one.


def find_lasting_limit(
    cfg: Config, world: World, model: Backend, try_pass: RunPass, *, kept: int | None, optimizer: Optimizer | None
) -> int:
    """Return the most sequences that fit into a GPU whoever else takes part.

    Args:
        kept: the result of an earlier start. It is only confirmed, unless it no longer fits.
    """
    announce("Searching for the largest micro-batch size that fits into GPU memory")
    batch_size = cfg.train.global_batch_size
    try_pass = micro_batch.with_room_to_spare(try_pass, cfg, model, world.device)

    # A machine that trains alone will need the memory of an exchange as soon as others join.
    n_local = world.local_world_size
    world_sizes = (n_local, world.world_size, _RESERVED_MACHINES * n_local)
    exchange_bytes = partial(
        memory.exchange_bytes,
        cfg,
        micro_batch.count_parameter_bytes(model),
        n_neighbors=micro_batch.count_neighbors(model),
    )
    reserve_bytes = max(exchange_bytes(n, n_local) for n in world_sizes)
    reserve_bytes += micro_batch.count_unallocated_state_bytes(cfg, model, optimizer)

    def shrink(size: int) -> int:
        return size * 9 // 10  # One graph serves all sizes, so a trial costs little.

    size = 1
    with suppress(torch.OutOfMemoryError), micro_batch.reserving(reserve_bytes, model, world.device):
        first_size = min(batch_size, kept or _FIRST_DYNAMIC_SIZE)
        size = micro_batch.largest_that_fits(try_pass, first_size, shrink)
        if not kept or size < first_size:
            estimate = micro_batch.estimate_size(cfg, try_pass, world.device, n_rows=size)
            size = micro_batch.largest_that_fits(try_pass, min(batch_size, estimate), shrink)

    model.zero_grad()
    torch.cuda.empty_cache()
    return size
