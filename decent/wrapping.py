"""The start of a Replica: checking that a module can be wrapped, and giving all ranks the same values."""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import zip_longest
from numbers import Real

import torch
from torch import Tensor, nn

from decent.checksum import checksum
from decent.errors import SetupError
from decent.ranks.broadcast import broadcast_
from decent.ranks.groups import ensure_cpu_group, transport_device
from decent.ranks.world import World


def require_wrappable(module: nn.Module, timeout_s: float | None) -> None:
    """Raise a TypeError or a ValueError if a Replica cannot be made of these arguments. It needs no other rank."""
    if not isinstance(module, nn.Module):
        raise TypeError(f"the module to wrap must be a torch.nn.Module, not a {type(module).__name__}")
    if isinstance(module, nn.parallel.DistributedDataParallel):
        raise TypeError("the module is already wrapped in DistributedDataParallel: pass its .module instead")
    if timeout_s is not None and not (isinstance(timeout_s, int | float) and 0 < timeout_s < math.inf):
        raise ValueError(f"timeout_s = {timeout_s!r} must be a positive number of seconds, or None")

    for name, tensor in [*module.named_parameters(), *module.named_buffers()]:
        if nn.parameter.is_lazy(tensor) or tensor.is_meta:
            raise ValueError(f"{name} has no values yet: initialize the module before wrapping it")

    devices = {str(p.device) for p in module.parameters() if p.requires_grad}
    if not devices:
        raise ValueError("the module has no parameter that requires a gradient: unfreeze some before wrapping it")
    if len(devices) > 1:
        raise ValueError(f"the trainable parameters are on {' and '.join(sorted(devices))}: move them to one device")


def require_valid_shares(shares: Sequence[float], world_size: int) -> None:
    """Raise a ValueError unless there are no shares, or a positive one for each rank."""
    are_positive = all(isinstance(share, Real) and share > 0 for share in shares)
    if len(shares) not in (0, world_size) or not are_positive:
        raise ValueError(f"shares = {shares!r} must have a positive batch size for each of the {world_size} ranks")


def start_from_rank_0(
    module: nn.Module, settings: Mapping[str, object], device: torch.device, timeout_s: float | None
) -> None:
    """Give the module rank 0's parameters and buffers. A collective.

    Raises a SetupError on all ranks if they differ in the settings, or in more than the values of their tensors.
    """
    ensure_cpu_group(timeout_s)
    world = World.from_env()
    via = transport_device(device)
    broadcast = partial(broadcast_, via=via, timeout_s=timeout_s)

    # The first broadcast opens NCCL's connections between all ranks, which averaged() needs later.
    world.run_with_timeout(lambda: broadcast([torch.zeros(1, device=via)]), timeout_s)

    tensors = dict([*module.named_parameters(), *module.named_buffers()])
    facts = [f"{name} = {value}" for name, value in settings.items()]
    facts += [_describe(name, tensor) for name, tensor in tensors.items()]
    _require_same_facts(world.all_gather(facts))

    # Usually the ranks have made most weights from the same seed, or have read them from the same file.
    broadcast(select_differing(list(tensors.values())))


def select_differing(tensors: list[Tensor]) -> list[Tensor]:
    """Return those of the tensors that are not bitwise identical on all ranks. A collective."""
    world = World.from_env()
    if not tensors or world.world_size == 1:
        return []

    per_rank = world.all_gather([checksum([tensor]) for tensor in tensors])
    return [tensor for tensor, *checksums in zip(tensors, *per_rank, strict=True) if len(set(checksums)) > 1]


def _describe(name: str, tensor: Tensor) -> str:
    role = "trainable " if tensor.requires_grad else ""
    return f"{role}{name} {list(tensor.shape)} {tensor.dtype}"


def _require_same_facts(per_rank: list[list[str]]) -> None:
    """Raise a SetupError that names the first fact in which a rank differs from rank 0."""
    for rank, facts in enumerate(per_rank):
        for found, expected in zip_longest(facts, per_rank[0], fillvalue="no further tensor"):
            if found != expected:
                raise SetupError(f"the ranks' models differ: rank {rank} has {found}, but rank 0 has {expected}", rank)
