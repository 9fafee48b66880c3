"""The optimizer that a configuration names, with its parameters in groups: each has its own rate and weight decay."""

import inspect
from importlib import import_module
from typing import TYPE_CHECKING

from loguru import logger
from torch import Tensor, nn
from torch.optim import Optimizer

from .base import PlainOptimizer

if TYPE_CHECKING:
    from config import OptimConfig


def find_optimizer(cfg: "OptimConfig", *, averages_moments: bool = False) -> type[Optimizer]:
    """Import the class that OPTIMIZERS in config.py names."""
    module, _, name = cfg.facts.kind.rpartition(".")
    kind = getattr(import_module(module, __package__), name)
    if averages_moments and not issubclass(kind, PlainOptimizer):
        advice = "derive it from PlainOptimizer in optim/base.py, or write shares_from=math.inf in config.py"
        raise ValueError(f'train.optim.name = "{cfg.name}": workers cannot average the momentum of {name}: {advice}')
    return kind


def build_optimizer(
    module: nn.Module, cfg: "OptimConfig", lr: float, *, embedding: Tensor | None = None, compile: bool = True
) -> Optimizer:
    """Return an optimizer with three groups: the token embedding, other matrices, and biases and gains.

    A schedule sets the "lr" of a group to its rate x the group's "lr_factor". Matrices shrink by lr x weight_decay in a
    step, the embedding too, whatever its factor is. embedding = None leaves the first group empty. The constructor
    gets lr, compile and the keys of cfg, if it has parameters with these names.
    """
    params, factor = [p for p in module.parameters() if p.requires_grad], cfg.embedding_lr_factor
    beta1, beta2 = cfg.betas
    # The embedding is GPT-2's first parameter: states of checkpoints with two groups, kept by position, still fit.
    groups = [
        {
            "params": [p for p in params if p is embedding],
            "lr": lr * factor,
            "lr_factor": factor,
            "weight_decay": cfg.weight_decay / factor,
            "betas": (beta1, beta2 if cfg.embedding_beta2 is None else cfg.embedding_beta2),
        },
        {"params": [p for p in params if p is not embedding and p.ndim >= 2], "lr_factor": 1.0},
        {"params": [p for p in params if p.ndim < 2], "lr_factor": 1.0, "weight_decay": 0.0},
    ]
    if cfg.facts.hidden:
        tables = {m.weight for m in module.modules() if isinstance(m, nn.Embedding)}
        hidden = {"params": [p for p in groups[1]["params"] if p not in tables], "lr_factor": 1.0, "hidden": True}
        groups[1]["params"] = [p for p in groups[1]["params"] if p in tables]
        groups.append(hidden)
    kind, offered = find_optimizer(cfg), {**dict(cfg), "lr": lr, "compile": compile, "fused": True}
    options = {name: offered[name] for name in inspect.signature(kind).parameters if name in offered}
    given = ", ".join(f"{name}={value}" for name, value in cfg if name in options)
    changed = cfg.model_dump(exclude_defaults=True, exclude={"name", "betas", "embedding_lr_factor", "embedding_beta2"})
    ignored = f"; without effect: {', '.join(sorted(names))}" if (names := changed.keys() - options) else ""
    logger.info(f"{kind.__name__}({given}); token embedding: lr x {factor:g}, betas={groups[0]['betas']}{ignored}")
    return kind(groups, **options)
