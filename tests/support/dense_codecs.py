"""Dense references for what simulate() leaves out: the momentum, and int1 after a change of members.

The notation is that of decent/codecs/reference.py.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import pad

from decent.codecs.int1 import BISECTION_PROGRESS
from decent.codecs.int8 import AbsmaxInt8
from decent.codecs.reference import SignRounding, _factors, _senders, _signs, _stateless_factors
from decent.topology import (
    BLOCK,
    MOMENTUM_SIGN_GROUP,
    SIGN_GROUP,
    Topology,
    choose_part,
    count_moment_parts,
    plan_group,
)


class BisectingSignRounding(SignRounding):
    """Starts as after a change of members: every group bisects before it mixes."""

    def __init__(self, topology: Topology, x: Tensor) -> None:
        super().__init__(topology, x)
        self._last_scales = x.new_full((topology.period, *x.shape), torch.inf, dtype=torch.float16)

    def average(self, x: Tensor, place: slice, round_: int) -> Tensor:
        a, b = _factors(self._topology, round_, like=x)
        reference = self.references[round_ % self._topology.period][:, place]
        y = a @ x
        q = _signs(y - reference, SIGN_GROUP)

        last_scales = self._last_scales[round_ % self._topology.period][:, place]
        bisects = self._bisect_(q, y - reference, last_scales, round_)

        # The reference moves by B Q, with weights of 8 bits.
        mean = (b * 256).round(decimals=6).round() / 256 @ q
        reference.copy_(mean.float() + reference)
        return torch.where(bisects, y, y + b @ q - q)

    def _bisect_(self, q: Tensor, d: Tensor, last_scales: Tensor, round_: int) -> Tensor:
        """Give the groups that bisect their scales in Q(d), note their progress, and return where they are."""
        bisects = last_scales > 0
        largest = d.abs().unflatten(1, (-1, SIGN_GROUP)).amax(2).repeat_interleave(SIGN_GROUP, dim=1)
        scales = largest.bfloat16().to(d.dtype) / 2
        q[bisects] = torch.where(d > 0, scales, -scales)[bisects]

        groups = [plan_group(self._topology, round_, rank) for rank in range(len(d))]
        pair_scales = torch.maximum(scales, scales[_senders(groups)])
        last_scales.copy_(pair_scales * (pair_scales < BISECTION_PROGRESS * last_scales.float()))
        return bisects


@torch.no_grad()
def mix_moments_(
    workers: Sequence[Sequence[Tensor]], topology: Topology, step: int, every: int, n_parts: int, *, signs: bool = False
) -> None:
    """Average the fragment of the momentum that a step sends, as DecentDP does with its neighbors.

    Args:
        workers: The momentum tensors of each worker.
        every: The value of train.average_moments_every.
        n_parts: The number of fragments of the parameters.
        signs: Whether the run is in int1. Otherwise the momentum is sent in int8.
    """
    n_fragments = count_moment_parts(every, n_parts, topology.period)
    index, round_ = choose_part(step, n_fragments)

    # A fragment consists of one slice of each tensor. In int1, the slices are made of whole groups of signs.
    unit = MOMENTUM_SIGN_GROUP if signs else 1
    stacked = [torch.stack(replicas).flatten(1) for replicas in zip(*workers, strict=True)]
    padded = [pad(values, (0, -values.shape[1] % unit)) for values in stacked]
    slices = [values.unflatten(1, (-1, unit)).tensor_split(n_fragments, dim=1)[index].flatten(1) for values in padded]
    x = torch.cat(slices, dim=1)
    length = x.shape[1]

    a, b = _stateless_factors(topology, round_, like=x)
    y = a @ pad(x, (0, -length % (BLOCK * topology.local_world_size)))
    if signs:
        q = _signs(y, unit)
    else:
        codec = AbsmaxInt8()
        q = torch.stack([codec.decode(codec.encode(row)) for row in y]).to(y)
    averages = (y + b @ q - q)[:, :length]

    for view, average in zip(slices, averages.split([view.shape[1] for view in slices], dim=1), strict=True):
        view.copy_(average)
    for rank, tensors in enumerate(workers):
        for tensor, values in zip(tensors, padded, strict=True):
            tensor.view(-1).copy_(values[rank, : tensor.numel()])
