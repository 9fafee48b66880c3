"""The base class of optimizers whose momentum can be averaged between workers."""

import inspect
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer


def largest_ratio(beta1: float, beta2: float) -> float:
    """Return the largest |m| / sqrt(v) that AdamW's moments can reach when both come from the same gradients.

    It follows from the Cauchy-Schwarz inequality: |sum_k a_k g_k| <= sqrt(sum_k a_k^2 / b_k) sqrt(sum_k b_k g_k^2).
    """
    if beta1**2 >= beta2:
        return 1e30  # The ratio is unbounded. Infinity would give NaN when it is multiplied by v = 0.
    return (1 - beta1) / math.sqrt((1 - beta2) * (1 - beta1**2 / beta2))


class PlainOptimizer(Optimizer):
    """An optimizer that exposes its momentum. A subclass implements `_step_`; CONTRIBUTING.md has an example.

    Under float16 loss scaling, it skips a step with non-finite gradients on the device, as torch's fused AdamW does.
    The host therefore never waits for the GPU to find out whether to skip.
    """

    # This makes torch's GradScaler set `found_inf` and `grad_scale` on the optimizer, and always call `step`.
    _step_supports_amp_scaling = True

    # torch wraps these methods in a decorator that imports its compiler, which takes 3 s in every process.
    add_param_group = inspect.unwrap(Optimizer.add_param_group)
    zero_grad = inspect.unwrap(Optimizer.zero_grad)
    state_dict = inspect.unwrap(Optimizer.state_dict)
    load_state_dict = inspect.unwrap(Optimizer.load_state_dict)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Update every parameter that has a gradient. Return the closure's loss, or None without a closure."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()

        keep = self._unscale_gradients_()
        for group in self.param_groups:
            self._step_(group, keep)
        return loss

    def first_moments(self) -> list[Tensor]:
        """Return the momentum tensors that workers should average, in the order of the groups.

        Groups with local_momentum=True are left out. Set that for a token embedding: a worker that has not seen a rare
        token has a tiny second moment for it, by which it would divide the momentum of a worker that has.
        """
        groups = [group for group in self.param_groups if self._is_averaged(group)]
        return [self._state_of(p, group)["exp_avg"] for group in groups for p in group["params"]]

    def limit_moments_(self, changed: Callable[[Tensor], Tensor] = lambda tensor: tensor) -> None:
        """Limit the momentum after it has been averaged, if the optimizer needs that. By default, do nothing.

        Args:
            changed: Returns a view of the elements of a tensor that were averaged. The others need no limit.
        """

    def _is_averaged(self, group: dict[str, Any]) -> bool:
        """Return whether a group's momentum is among the first_moments()."""
        return not group.get("local_momentum", False)

    def _step_(self, group: dict[str, Any], keep: float | Tensor) -> None:
        """Update the parameters of a group that have a gradient.

        Multiply every change by `keep`, which is 0 in a step that loss scaling skips, and 1 otherwise.
        """
        raise NotImplementedError

    def _state_of(self, p: Tensor, group: dict[str, Any]) -> dict[str, Any]:
        """Return the state of a parameter, initialized to zeros on first use. Its momentum is named "exp_avg"."""
        if not self.state[p]:
            self.state[p]["exp_avg"] = torch.zeros_like(p)
        return self.state[p]

    def _unscale_gradients_(self) -> float | Tensor:
        """Undo loss scaling, and return `keep` for `_step_`. If any gradient is not finite, zero all of them."""
        found_inf = getattr(self, "found_inf", None)
        if found_inf is None:
            return 1.0

        grad_scale = getattr(self, "grad_scale", None)  # This is None if the caller has used GradScaler.unscale_.
        grads = [p.grad for group in self.param_groups for p in group["params"] if p.grad is not None]
        for grad in grads:
            if grad_scale is not None:
                grad.div_(grad_scale)
            grad.masked_fill_(found_inf > 0, 0)
        return (found_inf == 0).float()
