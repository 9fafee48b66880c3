"""Noticing a DistributedDataParallel around a wrapped module, as accelerate, Trainer and Lightning add by themselves.

The result is still correct, but every step all-reduces all gradients as well, so the run sends more than DDP alone.
"""

from functools import cache
from weakref import WeakSet

import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from decent.ranks.world import warn_on_rank_0

_INSIDE_DDP = (
    "the model runs inside DistributedDataParallel, so every step still all-reduces the gradients. accelerate, Trainer "
    'and Lightning add DDP by themselves: see "Accelerate" in docs/own-loop.md for how to leave it out'
)


class OuterDDPGuard:
    """Warns once if a DDP over all ranks averages the gradients of a module."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._has_warned = False
        self.new_ddps: WeakSet[DistributedDataParallel] = WeakSet()  # created since the last check

        _watch_new_ddps()
        _guards.add(self)

    def check(self, island_size: int) -> None:
        """Look at the DDP whose forward pass is running, and at new ones, which may bypass the wrapper's forward()."""
        ddps = [DistributedDataParallel._get_active_ddp_module(), *self.new_ddps]
        self.new_ddps.clear()

        for ddp in ddps:
            if ddp is not None and not self._has_warned and self._all_reduces_module(ddp, island_size):
                self._has_warned = True
                warn_on_rank_0(_INSIDE_DDP)

    def _all_reduces_module(self, ddp: DistributedDataParallel, island_size: int) -> bool:
        trainable = {p for p in self._module.parameters() if p.requires_grad}
        if trainable.isdisjoint(ddp.parameters()):
            return False
        return island_size < dist.get_world_size(ddp.process_group) == dist.get_world_size()


_guards: WeakSet[OuterDDPGuard] = WeakSet()


@cache
def _watch_new_ddps() -> None:
    register_module_module_registration_hook(_after_any_submodule_is_set)


def _after_any_submodule_is_set(parent: nn.Module, *_: object) -> None:
    if isinstance(parent, DistributedDataParallel):
        for guard in list(_guards):
            guard.new_ddps.add(parent)
