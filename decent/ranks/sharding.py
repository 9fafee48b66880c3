"""Refuses a model that FSDP has sharded. The wrappers would average one rank's shard with another part of the model."""

import sys

from torch import nn


def require_unsharded(module: nn.Module) -> None:
    """Raise a ValueError if FSDP has sharded any part of the module, or if a parameter is a DTensor."""
    for name, layer in module.named_modules():
        if _is_sharded(layer):
            raise ValueError(
                f"{name or 'the module'} is sharded by FSDP or has DTensor parameters, but every rank needs the whole "
                "model: wrap it without FullyShardedDataParallel, fully_shard or tensor parallelism"
            )


def _is_sharded(layer: nn.Module) -> bool:
    # Importing these packages is slow, and a program that uses one has already done so.
    fsdp = sys.modules.get("torch.distributed.fsdp")
    dtensor = sys.modules.get("torch.distributed.tensor")

    if fsdp and isinstance(layer, fsdp.FullyShardedDataParallel):
        return layer.sharding_strategy != fsdp.ShardingStrategy.NO_SHARD  # A group of one rank falls back to this too.
    if fsdp and isinstance(layer, fsdp.FSDPModule):  # After a forward pass, its parameters may be plain tensors.
        return True
    return dtensor is not None and any(isinstance(p, dtensor.DTensor) for p in layer.parameters(recurse=False))
