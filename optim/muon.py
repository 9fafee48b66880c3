"""Muon: hidden matrices move by their orthogonalised momentum, all other parameters by AdamW.

Sources: Jordan et al. 2024, "Muon: An optimizer for hidden layers in neural networks"; Liu et al. 2025, "Muon is
Scalable for LLM Training" (arXiv 2502.16982), from which an update has the size of AdamW's, so that its rates fit.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim.adamw import adamw
from torch.optim.optimizer import ParamsT

from .base import PlainOptimizer

LONGEST = 4  # steps of AdamW, at most, as a multiple of the longest that one worker's own gradients can lead to


def orthogonalize(m: Tensor) -> Tensor:
    """Return about U V^T of matrices m = U S V^T, (..., rows, columns): singular values from 0.7 to 1.2.

    Five steps of a Newton-Schulz iteration whose coefficients grow small values fast, and do not converge to 1.
    """
    wide = m.mT if m.shape[-2] > m.shape[-1] else m
    x = wide.reshape(-1, *wide.shape[-2:])  # baddbmm takes a batch, and adds in the kernel of its product
    x = x / (x.norm(dim=(-2, -1), keepdim=True) + 1e-7)
    for _ in range(5):
        s = x @ x.mT
        s = torch.baddbmm(s, s, s, beta=-4.775, alpha=2.0315)
        x = torch.baddbmm(x, s, x, beta=3.4445)
    x = x.view(wide.shape)
    return x.mT if wide is not m else x


def largest_ratio(beta1: float, beta2: float) -> float:
    """Return the largest |m| / sqrt(v) of AdamW's moments that one worker's own gradients can lead to.

    By the inequality of Cauchy and Schwarz: |sum_k a_k g_k| <= sqrt(sum_k a_k^2 / b_k) sqrt(sum_k b_k g_k^2).
    """
    return (1 - beta1) / math.sqrt((1 - beta2) * (1 - beta1**2 / beta2)) if beta1**2 < beta2 else 1e30


class Muon(PlainOptimizer):
    """Muon for groups with hidden = True, AdamW for the others, both with decoupled weight decay.

    A matrix with three times as many rows as columns holds three: a transformer's queries, keys and values. State of a
    parameter: exp_avg, and for AdamW step and exp_avg_sq.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.1,
        momentum: float = 0.95,
    ) -> None:
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, "momentum": momentum}
        # By "fused" torch puts a loaded "step" on the device of its parameter, not on the CPU.
        super().__init__(params, {**defaults, "hidden": False, "fused": True})

    def _step_(self, group: dict[str, Any], keep: float | Tensor) -> None:
        params = [p for p in group["params"] if p.grad is not None]
        for p in params:
            self._state_of(p, group)
        if params and group["hidden"]:
            self._muon_(params, group, keep)
        elif params:
            self._adamw_(params, group)

    def _state_of(self, p: Tensor, group: dict[str, Any]) -> dict[str, Any]:
        state = super()._state_of(p, group)
        if not group["hidden"] and "step" not in state:
            state |= {"exp_avg_sq": torch.zeros_like(p), "step": torch.zeros((), device=p.device)}
        return state

    @torch.no_grad()
    def limit_moments_(self, changed: Callable[[Tensor], Tensor] = lambda tensor: tensor) -> None:
        """Limit AdamW's first moments: the mean also moves tokens that this worker has hardly seen."""
        for group in self.param_groups:
            ratio = LONGEST * largest_ratio(*group["betas"])
            for state in (self._state_of(p, group) for p in group["params"] if not group["hidden"]):
                longest = changed(state["exp_avg_sq"]).sqrt().mul_(ratio)
                changed(state["exp_avg"]).clamp_(-longest, longest)

    def _muon_(self, params: list[Tensor], group: dict[str, Any], keep: float | Tensor) -> None:
        by_shape: dict[torch.Size, list[tuple[Tensor, ...]]] = defaultdict(list)  # equal shapes in one product
        for p in params:
            m, grad = self.state[p]["exp_avg"], p.grad
            assert grad is not None
            m.lerp_(grad, (1 - group["momentum"]) * keep)
            parts = 3 if p.shape[-2] == 3 * p.shape[-1] else 1
            for part in zip(*(t.chunk(parts, dim=-2) for t in (p, grad, m)), strict=True):
                by_shape[part[0].shape].append(part)
        for shape, members in by_shape.items():
            # Nesterov's: the momentum as after another such gradient. Updates of one shape at a time, to save memory.
            updates = torch.stack([grad.lerp(m, group["momentum"] * keep) for _, grad, m in members])
            # On GPUs bfloat16 is exact enough, and fast; not every CPU computes in it.
            directions = orthogonalize(updates.bfloat16() if updates.is_cuda else updates)
            size = 0.2 * max(shape[-2:]) ** 0.5  # the root mean square of AdamW's updates is about 0.2
            for (p, _, _), direction in zip(members, directions, strict=True):
                p.mul_(1 - group["lr"] * group["weight_decay"] * keep).sub_(direction, alpha=group["lr"] * size)

    def _adamw_(self, params: list[Tensor], group: dict[str, Any]) -> None:
        exp_avgs, exp_avg_sqs, steps = ([self.state[p][n] for p in params] for n in ("exp_avg", "exp_avg_sq", "step"))
        grads, (beta1, beta2) = [p.grad for p in params if p.grad is not None], group["betas"]
        options: Any = {name: group[name] for name in ("lr", "weight_decay", "eps")}
        options |= {"fused": True, "amsgrad": False, "maximize": False, "found_inf": getattr(self, "found_inf", None)}
        adamw(params, grads, exp_avgs, exp_avg_sqs, [], steps, beta1=beta1, beta2=beta2, **options)
