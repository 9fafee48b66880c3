"""Optimizers and the learning rate schedule. This package depends on neither the model nor distributed training."""

from .accum_adamw import AccumAdamW
from .base import PlainOptimizer
from .factory import build_optimizer, find_optimizer
from .muon import Muon
from .schedule import lr_at

__all__ = ["AccumAdamW", "Muon", "PlainOptimizer", "build_optimizer", "find_optimizer", "lr_at"]
