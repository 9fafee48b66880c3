"""Running mix() and exchange() around optimizer.step(), for training loops that were written for DDP.

All ranks must make both calls in every step. But gradients are local, so in float16 they may overflow on one rank only,
and a GradScaler then skips that rank's optimizer.step(). That is why this is not a pair of step hooks. Instead, the
optimizer declares that it skips such steps itself, as fused optimizers do, and the scaler always calls it.
"""

from collections.abc import Callable
from functools import wraps
from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


class Attachment:
    """The optimizers of one model. mix() runs before the first of their steps, and exchange() after the last."""

    def __init__(self, mix: Callable[[], None], exchange: Callable[[], None]) -> None:
        self._mix = mix
        self._exchange = exchange
        self._optimizers: list[Optimizer] = []
        self._have_stepped: list[Optimizer] = []  # since mix()

    def add(self, optimizer: Optimizer) -> None:
        """Replace the optimizer's step() with one that also communicates."""
        if optimizer in self._optimizers:
            return
        self._optimizers.append(optimizer)

        plain_step = optimizer.step
        handles_scaling = getattr(optimizer, "_step_supports_amp_scaling", False)

        # Learning-rate schedulers wrap step() too. They expect a bound method, and look for a mark that wraps() copies.
        @wraps(getattr(plain_step, "__func__", plain_step))
        def step(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
            self._before_step(optimizer)
            loss = None
            should_update = handles_scaling or _unscale_gradients_(optimizer)
            if should_update:
                loss = plain_step(*args, **kwargs)
            self._after_step(optimizer)
            return loss

        vars(optimizer).update(step=MethodType(step, optimizer), _step_supports_amp_scaling=True)

    def _before_step(self, optimizer: Optimizer) -> None:
        if optimizer in self._have_stepped:
            raise RuntimeError(
                "an attached optimizer stepped twice before the others had stepped once: "
                "if they do not all step equally often, call mix() and exchange() instead of attach()"
            )
        if not self._have_stepped:
            self._mix()

    def _after_step(self, optimizer: Optimizer) -> None:
        self._have_stepped.append(optimizer)
        if len(self._have_stepped) == len(self._optimizers):
            self._have_stepped = []
            self._exchange()


@torch.no_grad()
def _unscale_gradients_(optimizer: Optimizer) -> bool:
    """Do what a GradScaler does before it calls an ordinary optimizer. Return False if a gradient has overflowed."""
    found_inf: Tensor | None = getattr(optimizer, "found_inf", None)
    grad_scale: Tensor | None = getattr(optimizer, "grad_scale", None)  # None after GradScaler.unscale_()
    if found_inf is None:
        return True

    # The scaler sets these attributes for one call. torch's ordinary optimizers refuse to run with them.
    vars(optimizer).update(found_inf=None, grad_scale=None)

    if grad_scale is not None:
        gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        for gradient in gradients:
            gradient.div_(grad_scale.to(gradient.device))
    return not found_inf.item()
