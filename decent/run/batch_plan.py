"""How one rank processes its part of the global batch."""

from typing import NamedTuple


class BatchPlan(NamedTuple):
    micro_batch_size: int = 1  # the most sequences in one forward and backward pass
    mean_local_batch_size: float = 1.0  # over the ranks that all-reduce gradients with this one
