"""Optimizer and learning rate schedule; knows neither the model nor that there are other workers."""

from .accum_adamw import AccumAdamW
from .base import PlainOptimizer
from .factory import build_optimizer, find_optimizer
from .muon import Muon
from .schedule import lr_at

__all__ = ["AccumAdamW", "Muon", "PlainOptimizer", "build_optimizer", "find_optimizer", "lr_at"]
