"""Noticing a DistributedDataParallel around a wrapper, as accelerate, Trainer and Lightning add by themselves.

The result is still correct, but every step all-reduces all gradients as well, so the run sends more than DDP alone.
"""

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent.ranks.world import warn_on_rank_0

_INSIDE_DDP = (
    "the model runs inside DistributedDataParallel, so every step still all-reduces the gradients. accelerate, Trainer "
    'and Lightning add DDP by themselves: see "Accelerate" in docs/own-loop.md for how to leave it out'
)


class OuterDDPGuard:
    """Warns once if the wrapper of a module runs inside a DDP that averages its gradients over all ranks."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._has_warned = False

    def check(self, island_size: int) -> None:
        """Look at the DDP whose forward pass is running, if any. Call this in the wrapper's forward pass."""
        ddp = DistributedDataParallel._get_active_ddp_module()
        if ddp is not None and not self._has_warned and self._all_reduces_module(ddp, island_size):
            self._has_warned = True
            warn_on_rank_0(_INSIDE_DDP)

    def _all_reduces_module(self, ddp: DistributedDataParallel, island_size: int) -> bool:
        trainable = {p for p in self._module.parameters() if p.requires_grad}
        if trainable.isdisjoint(ddp.parameters()):
            return False
        return island_size < dist.get_world_size(ddp.process_group) == dist.get_world_size()
