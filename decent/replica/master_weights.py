"""Noticing an optimizer that writes the weights from a copy of its own, and so undoes every exchange.

Such an optimizer is correct if the loop, or the optimizer itself, copies the mixed weights back before each update. So
its behavior decides, on a sample of one parameter:

    a  after an update       b  before the next one: a, moved by the exchange       c  after that one

With master weights, c is much closer to a than b is. That alone proves nothing, because it also holds when ranks with
different data have converged. So the optimizer must also hold a tensor with the parameter's values.
"""

from collections.abc import Iterator, Mapping

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent.ranks.world import warn_on_rank_0
from decent.replica.flat import SAMPLE_NUMEL

_MAX_RESIDUAL = 0.2  # of |c - a|^2 / |b - a|^2, below which the exchange counts as undone
_FIRST_CHECK = 8  # A check waits for the GPU, so it happens only after 8, 16, 32, ... updates.
_SEARCH_DEPTH = 6  # enough for optimizer.inner.param_groups[i]["params"][j]


class MasterWeightsGuard:
    """Warns once if an optimizer's updates undo the exchanges."""

    def __init__(self, optimizer: Optimizer, parameter: Tensor) -> None:
        self._optimizer = optimizer
        self._parameter = parameter
        self._has_warned = False
        self._n_updates = 0
        self._next_check = _FIRST_CHECK

        self._a = self._b = self._sample()
        self._sums = torch.zeros(2, device=parameter.device)  # of |c - a|^2 and |b - a|^2, since the last check

    def before_update(self) -> None:
        self._b = self._sample()

    def after_update(self) -> None:
        a = self._a
        b = self._b
        c = self._sample()

        was_mixed = b != a
        self._sums += torch.stack([(c - a) * was_mixed, b - a]).abs().square().sum(1)
        self._a = c

        self._n_updates += 1
        if self._n_updates == self._next_check and not self._has_warned:
            self._next_check *= 2
            self._check()

    def _check(self) -> None:
        residual, moved = self._sums.tolist()
        self._sums.zero_()
        if residual < _MAX_RESIDUAL * moved and self._has_copy():
            self._has_warned = True
            warn_on_rank_0(
                f"{type(self._optimizer).__name__} writes the parameters from master weights of its own, which undoes "
                "every exchange, so every rank trains alone: turn them off, or use float32 parameters with autocast"
            )

    def _has_copy(self) -> bool:
        p = self._parameter.detach()
        return any(
            tensor.numel() == p.numel() and tensor.data_ptr() != p.data_ptr() and tensor.to(p).reshape_as(p).equal(p)
            for tensor in _find_tensors(self._optimizer, _SEARCH_DEPTH)
        )

    def _sample(self) -> Tensor:
        p = self._parameter.detach()
        stride = max(1, p.numel() // SAMPLE_NUMEL) | 1
        values = p.as_strided([p.numel() // stride], [stride])  # A parameter is dense in any memory format.
        return values.to(torch.promote_types(p.dtype, torch.float32), copy=True)


def _find_tensors(value: object, depth: int) -> Iterator[Tensor]:
    """Yield the plain tensors in an optimizer's attributes, its containers and its inner optimizers."""
    if isinstance(value, Optimizer):
        value = vars(value)
    if isinstance(value, Mapping):
        value = list(value.values())

    if isinstance(value, Tensor) and type(value) in (Tensor, torch.nn.Parameter):
        yield value
    elif isinstance(value, list | tuple) and depth > 0:
        for item in value:
            yield from _find_tensors(item, depth - 1)
