"""Base of the optimizers. In float16 they skip a step by themselves, as torch's fused AdamW: the host need not wait for
the GPU to know whether it must be skipped."""

import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer


class PlainOptimizer(Optimizer):
    """An optimizer whose momentum workers can average. A new one writes `_step_`, as in docs/contributing.md.

    It lacks the wrappers around torch's methods, which import the compiler: 3 s in each process.
    """

    _step_supports_amp_scaling = True  # torch's GradScaler then sets found_inf and grad_scale while it calls `step`

    add_param_group = inspect.unwrap(Optimizer.add_param_group)
    zero_grad = inspect.unwrap(Optimizer.zero_grad)
    state_dict = inspect.unwrap(Optimizer.state_dict)
    load_state_dict = inspect.unwrap(Optimizer.load_state_dict)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Make one step on every parameter that has a gradient. Return the closure's loss, or None."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        keep = self._unscale_()
        for group in self.param_groups:
            self._step_(group, keep)
        return loss

    def _unscale_(self) -> float | Tensor:
        """Return 1, or 0 on the GPU if a gradient is not finite; then all gradients become 0."""
        found_inf, scale = getattr(self, "found_inf", None), getattr(self, "grad_scale", None)
        if found_inf is None:
            return 1.0
        for grad in (p.grad for group in self.param_groups for p in group["params"] if p.grad is not None):
            if scale is not None:  # nobody has called GradScaler.unscale_
                grad.div_(scale)
            grad.masked_fill_(found_inf > 0, 0)
        return (found_inf == 0).float()

    def first_moments(self) -> list[Tensor]:
        """Return the momentum of every parameter, in the order of the groups: workers can average it."""
        return [self._state_of(p, group)["exp_avg"] for group in self.param_groups for p in group["params"]]

    def limit_moments_(self, changed: Callable[[Tensor], Tensor] = lambda tensor: tensor) -> None:
        """Limit first moments after such a mean, where the optimizer needs it.

        changed: returns the elements of a tensor that the mean has changed, as a view. Steps keep the others limited.
        """

    def _state_of(self, p: Tensor, group: dict[str, Any]) -> dict[str, Any]:
        """Return the state of a parameter, which is zero before its first step. Its momentum is called "exp_avg"."""
        if not self.state[p]:
            self.state[p]["exp_avg"] = torch.zeros_like(p)
        return self.state[p]

    def _step_(self, group: dict[str, Any], keep: float | Tensor) -> None:
        """Move the parameters of a group that have a gradient, times `keep`: 0 in a skipped step, else 1."""
        raise NotImplementedError
