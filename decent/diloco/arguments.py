"""Checking DiLoCo's arguments."""

import math
from numbers import Real
from typing import Literal, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from decent.codecs.base import CommDtype, parse_comm_dtype
from decent.diloco.rates import BLOCKING_RATES
from decent.diloco.small import is_small
from decent.ranks.world import World, warn_on_rank_0
from decent.replica.flat import select_trainable
from decent.replica.wrapping import parse_count, require_valid_shares

DEFAULT_EVERY = 30


class Arguments(NamedTuple):
    """The arguments that must be the same on all ranks, in their canonical form."""

    streaming: bool
    every: int
    fragments: int | Literal["auto"]
    island_size: int
    lr: float | None
    momentum: float | None
    int8: bool
    exempt_small: bool
    find_unused_parameters: bool


def parse_arguments(
    module: nn.Module,
    *,
    every: int,
    lr: float | None,
    momentum: float | None,
    comm_dtype: torch.dtype | str | None,
    streaming: bool,
    fragments: int | Literal["auto"],
    island_size: int,
    exempt_small: bool,
    find_unused_parameters: bool,
) -> Arguments:
    """Return DiLoCo's arguments, or raise a ValueError."""
    every = parse_count("every", every)
    if fragments != "auto":
        fragments = parse_count("fragments", fragments)
    island_size = parse_count("island_size", island_size)
    _require_valid_outer_optimizer(lr, momentum)
    parsed_dtype = parse_comm_dtype(comm_dtype)
    if exempt_small not in (True, False):
        raise ValueError(f"exempt_small = {exempt_small!r} must be True or False")
    if exempt_small:
        _warn_about_unused_rates(module, lr=lr, momentum=momentum)

    if streaming:
        _require_streaming_arguments(module, every=every, comm_dtype=parsed_dtype, island_size=island_size)
    else:
        _require_blocking_arguments(comm_dtype, fragments=fragments, island_size=island_size)
        lr, momentum = BLOCKING_RATES.unless_given(lr, momentum)

    return Arguments(
        streaming=streaming,
        every=every,
        fragments=fragments,
        island_size=island_size,
        lr=None if lr is None else float(lr),
        momentum=None if momentum is None else float(momentum),
        int8=not streaming and parsed_dtype in (torch.int8, "auto"),
        exempt_small=bool(exempt_small),
        find_unused_parameters=bool(find_unused_parameters),
    )


def _require_valid_outer_optimizer(lr: object, momentum: object) -> None:
    if lr is not None and not (isinstance(lr, Real) and 0 < float(lr) < math.inf):
        raise ValueError(f"lr = {lr!r} must be a positive number, such as 0.7")
    if momentum is not None and not (isinstance(momentum, Real) and 0 <= float(momentum) < 1):
        raise ValueError(f"momentum = {momentum!r} must be at least 0 and less than 1")


def _warn_about_unused_rates(module: nn.Module, *, lr: float | None, momentum: float | None) -> None:
    """Warn if all tensors are small, and the caller has asked for another outer step than their plain mean."""
    is_plain_mean = lr in (None, 1) and momentum in (None, 0)
    if not is_plain_mean and all(is_small(p) for p in select_trainable(module).values()):
        warn_on_rank_0(
            "DiLoCo's lr and momentum have no effect, because all trainable tensors are small, and so move to the "
            "plain mean: pass exempt_small=False to take the outer step on them too"
        )


def _require_blocking_arguments(comm_dtype: torch.dtype | str | None, *, fragments: object, island_size: int) -> None:
    if fragments != "auto":
        raise ValueError(f"fragments = {fragments} needs streaming=True")
    if island_size > 1:
        raise ValueError(f"island_size = {island_size} needs streaming=True: or wrap a DDP over each node")
    if parse_comm_dtype(comm_dtype) not in (None, torch.float32, torch.int8, "auto"):
        raise ValueError(f'DiLoCo cannot send {comm_dtype}: use "int8", or None for float32')


def _require_streaming_arguments(module: nn.Module, *, every: int, comm_dtype: CommDtype, island_size: int) -> None:
    if every != DEFAULT_EVERY:
        raise ValueError(f"every = {every} does not apply with streaming=True: pass fragments={every} instead")
    if comm_dtype not in (None, "auto"):
        raise ValueError(f"comm_dtype = {comm_dtype} does not apply with streaming=True, which sends two bits: omit it")
    if dist.get_world_size() % island_size:
        raise ValueError(f"island_size = {island_size} must divide the number of ranks, {dist.get_world_size()}")
    if island_size > 1 and isinstance(module, nn.parallel.DistributedDataParallel):
        raise ValueError(f"island_size = {island_size} would add a second DDP to the module's own: omit it")


def size_of_ddp_groups(module: nn.Module) -> int:
    """Return k if every k consecutive ranks share the module's DDP, and otherwise 1. A collective."""
    is_ddp = isinstance(module, nn.parallel.DistributedDataParallel)
    ranks = dist.get_process_group_ranks(module.process_group) if is_ddp else [dist.get_rank()]
    groups = World.from_env().all_gather(ranks)

    k = len(groups[0])
    are_islands = all(group == [rank // k * k + i for i in range(k)] for rank, group in enumerate(groups))
    return k if are_islands else 1


def weights_of(shares: tuple[int, ...]) -> list[float]:
    """Return the ranks' batch sizes, scaled to a mean of 1."""
    require_valid_shares(shares, dist.get_world_size())
    batch_sizes = np.array(shares or [1.0] * dist.get_world_size(), dtype=np.float64)
    return (batch_sizes / batch_sizes.mean()).tolist()
