"""Constants and type aliases of earlier versions that have no successor. Changing them has no effect."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

Compare = Callable[[Tensor], list[Tensor]]
Past = dict[str, list[Tensor]]
State = dict[str, Any]
Weights = tuple[NDArray[np.float64], NDArray[np.float64]]

AHEAD = 8
AS_TEXT = "tags and control words are tokens too; pandoc -t plain leaves them out (WikiExtractor for dumps of a wiki)"
COPIES = 4
HERE = "here"
IDENTITY_KEYS = ("train.seed", "train.backend", "train.context_length", "model.")
IGNORED = ("topology", "average_moments_every")
LATEST = "wandb/latest-run"
NOT_FINITE = "the loss is"
PER_NODE_KEYS = (
    *("log_dir", "data_dir", "checkpoint", "in_memory", "log.run_name", "log.wandb_log", "log.wandb_project"),
    *("train.device", "train.compile", "train.micro_batch_size"),
)
STALL = timedelta(hours=1)
UNFINISHED = ".*.tmp"
flag_sockets: set[int] = set()
