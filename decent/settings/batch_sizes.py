"""Batch size arithmetic, in sequences: global batch -> local batch of a worker -> micro-batches."""

import math


def local_batch_size(global_batch_size: int, world_size: int) -> int:
    """Return the batch size of each worker when the global batch is split equally."""
    size, remainder = divmod(global_batch_size, world_size)
    if remainder:
        nearest_size = size + 1 if 2 * remainder >= world_size else size
        suggestion = max(nearest_size, 1) * world_size
        raise ValueError(
            f"train.global_batch_size = {global_batch_size} is not divisible by {world_size} workers: "
            f"use a multiple of {world_size}, such as {suggestion}"
        )
    return size


def choose_micro_batch_size(batch_size: int, limit: int | None) -> int:
    """Return the micro-batch size for a local batch: at most `limit`, or the whole batch if there is no limit.

    Equal micro-batches are preferred, because torch.compile builds kernels for every shape, unless that would double
    the number of gradient accumulation steps.
    """
    min_accum_steps = math.ceil(batch_size / (limit or batch_size))

    for accum_steps in range(min_accum_steps, 2 * min_accum_steps):
        if batch_size % accum_steps == 0:
            return batch_size // accum_steps
    return math.ceil(batch_size / min_accum_steps)
