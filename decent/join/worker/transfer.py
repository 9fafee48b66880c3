"""Sending the model to the ranks that lack it, in one or two bytes per parameter."""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from decent.codecs.int8 import GROUP, AbsmaxInt8
from decent.gossip.momentum import pad_to_multiple
from decent.ranks.collectives import are_equal, plan_transfers, synchronize_
from decent.ranks.launch import machine_name
from decent.ranks.world import World
from decent.run.progress import announce
from decent.run.weights.sending import send_tensors


def send_weights_(
    world: World,
    module: nn.Module,
    *,
    donors: Sequence[int],
    receivers: Sequence[int],
    replacements: Mapping[Tensor, Tensor],
    in_int8: bool = False,
) -> None:
    """Overwrite the receivers' models with the donors'. A collective, in which each disk gets one copy from one donor.

    Trainable parameters are sent in bfloat16. Everything else is sent as it is, because training would not repair it.

    Args:
        replacements: by parameter, what a donor sends in place of its own values.
        in_int8: whether to send the trainable matrices in int8.
    """
    disks, hosts = zip(*world.all_gather((world.disk.writer, machine_name())), strict=True)
    hops = plan_transfers(disks, holders=donors, relays=())
    hops = [hop for hop in hops if hop.destination in receivers]

    routes = [
        f"from {hosts[source]} (rank {source}) to {hosts[destination]} (rank {destination})"
        for source, destination in hops
        if source in donors
    ]

    tensors = _saved_tensors(module)
    quantized = {tensor for tensor in tensors if in_int8 and _is_rounded(tensor) and tensor.ndim > 1}
    codec = AbsmaxInt8()

    def template_of(tensor: Tensor) -> Tensor:
        if tensor in quantized:
            return codec.empty_message(torch.empty(math.ceil(tensor.numel() / GROUP) * GROUP, device="meta"))
        return torch.empty(tensor.shape, dtype=_sent_dtype(tensor), device="meta")

    def encode(tensor: Tensor) -> Tensor:
        values = replacements.get(tensor, tensor).detach()
        return codec.encode(pad_to_multiple(values.flatten(), GROUP)) if tensor in quantized else values

    templates = [template_of(tensor) for tensor in tensors]
    is_sender = world.rank in donors and any(world.rank == hop.source for hop in hops)
    values = [encode(tensor) for tensor in tensors] if is_sender else []
    received = send_tensors(world, templates, values, hops=hops, what=f"the model {' and '.join(routes)}")

    if world.rank in receivers:
        for tensor, new_values in zip(tensors, received, strict=True):
            if tensor in quantized:
                new_values = codec.decode(new_values)[: tensor.numel()].view(tensor.shape)
            tensor.detach().copy_(new_values)


def share_initial_weights_(world: World, module: nn.Module) -> None:
    """Give all ranks the same weights at step 0, with half the bytes of a backend's broadcast. A collective.

    A rank's weights differ from rank 0's if it lacks the model of init_from, or has another CPU or build of torch.
    """
    tensors = _saved_tensors(module)
    if are_equal(tensors):
        return

    announce(None)
    rounded = [tensor.detach().to("cpu", _sent_dtype(tensor), copy=True) for tensor in tensors]
    synchronize_(rounded, what="the model from rank 0")
    for tensor, values in zip(tensors, rounded, strict=True):
        tensor.detach().copy_(values)


def _saved_tensors(module: nn.Module) -> list[Tensor]:
    """Return the parameters and the persistent buffers. A tied parameter appears once."""
    values = module.state_dict(keep_vars=True).values()
    return list(dict.fromkeys(value for value in values if isinstance(value, Tensor)))


def _sent_dtype(tensor: Tensor) -> torch.dtype:
    return torch.bfloat16 if _is_rounded(tensor) else tensor.dtype


def _is_rounded(tensor: Tensor) -> bool:
    return tensor.requires_grad and tensor.dtype in (torch.float32, torch.float64)
