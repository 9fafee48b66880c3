"""Building a model without drawing its random weights, which takes seconds at every restart."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

AnyModel = TypeVar("AnyModel")

_DRAWS = (nn.init.normal_, nn.init.uniform_, nn.init.kaiming_uniform_)
_ATTRIBUTES = [getattr(Tensor, name).__get__ for name in ("shape", "ndim", "device", "dtype")]
_IGNORING_VALUES = (*_ATTRIBUTES, Tensor.dim, Tensor.size, Tensor.numel, Tensor.zero_)


def build_blank(build: Callable[[], AnyModel]) -> AnyModel | None:
    """Return a model for a checkpoint to fill in, with zeros in place of its random parameters.

    An edited model may derive something that no checkpoint holds from those, or draw it after them, or fail while
    torch's calls are intercepted. Then this returns None, and leaves the random generator as it was.
    """
    rng_state = torch.get_rng_state()
    try:
        with _SkippingDraws():
            return build()
    except (_NeedsDraws, Exception):  # If the model itself is at fault, the usual build raises the error again.
        torch.set_rng_state(rng_state)
        return None


class _NeedsDraws(BaseException):
    """Ends a build early. The model's own code must not catch it."""


class _SkippingDraws(TorchFunctionMode):
    """Intercepts all calls of torch inside its block."""

    def __init__(self) -> None:
        super().__init__()
        self._rng_state = torch.get_rng_state()
        self._blank: set[Tensor] = set()

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        parameters = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, nn.Parameter)]
        has_own_generator = kwargs is not None and kwargs.get("generator") is not None
        if func in _DRAWS and parameters and not has_own_generator:
            [parameter] = parameters
            if parameter not in self._blank:
                parameter.detach().zero_()
                self._blank.add(parameter)
            return parameter

        if not self._blank.isdisjoint(parameters) and func not in _IGNORING_VALUES:
            raise _NeedsDraws

        result = func(*args, **(kwargs or {}))
        if not torch.equal(torch.get_rng_state(), self._rng_state):
            raise _NeedsDraws
        return result
