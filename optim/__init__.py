"""The optimizers, and the learning-rate schedule. They depend on neither the model nor distributed training.

Start reading with factory.py, which builds the optimizer that a configuration names: accum_adamw.py, muon.py or one of
torch's. base.py has the base class of our own, and schedule.py the learning rate of each step.
"""

from .accum_adamw import AccumAdamW
from .base import PlainOptimizer
from .factory import build_optimizer, find_optimizer
from .muon import Muon
from .schedule import lr_at

__all__ = ["AccumAdamW", "Muon", "PlainOptimizer", "build_optimizer", "find_optimizer", "lr_at"]
