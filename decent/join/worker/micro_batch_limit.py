"""Finding a GPU's largest micro-batch size once, although its local batch size changes with the members."""

from contextlib import suppress

import torch

from decent.run.hardware import micro_batch
from decent.run.hardware.micro_batch import Workload
from decent.run.progress import announce

_RESERVED_MACHINES = 8  # With more, int1 needs a further copy of its state, and the search is repeated if it must.
_FIRST_DYNAMIC_SIZE = 8  # A graph for all batch sizes is tuned for the first one, so that should be a typical one.


def find_lasting_limit(workload: Workload, *, kept: int | None) -> int:
    """Return the most sequences that fit into a GPU whoever else takes part.

    Args:
        kept: the result of an earlier start. It is only confirmed, unless it no longer fits.
    """
    announce("Searching for the largest micro-batch size that fits into GPU memory")
    batch_size = workload.cfg.train.global_batch_size

    # A machine that trains alone will need the memory of an exchange as soon as others join.
    n_local = workload.world.local_world_size
    world_sizes = (n_local, workload.world.world_size, _RESERVED_MACHINES * n_local)
    reserve_bytes = max(micro_batch.count_exchange_bytes(workload, n) for n in world_sizes)
    reserve_bytes += micro_batch.count_unallocated_state_bytes(workload)

    def shrink(size: int) -> int:
        return size * 9 // 10  # One graph serves all sizes, so a trial costs little.

    size = 1
    with suppress(torch.OutOfMemoryError), micro_batch.reserving(reserve_bytes, workload):
        first_size = min(batch_size, kept or _FIRST_DYNAMIC_SIZE)
        size = micro_batch.largest_that_fits(workload, first_size, shrink)
        if not kept or size < first_size:
            estimate = micro_batch.estimate_size(workload, n_rows=size)
            size = micro_batch.largest_that_fits(workload, min(batch_size, estimate), shrink)

    workload.model.zero_grad()
    torch.cuda.empty_cache()
    return size
