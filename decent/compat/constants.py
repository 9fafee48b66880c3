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
AS_WELL = 0.02
CODECS = ("int8", "int4", "int1")
COPIES = 4
EMERGENCY_STAGGER_S = 0.5
EXCHANGE_COPIES = {"float32": 1.0, "bfloat16": 2.3, "int8": 0.7, "int4": 0.35, "int1": 2.0, "auto": 2.0}
HERE = "here"
IDENTITY_KEYS = ("train.seed", "train.backend", "train.context_length", "model.")
IGNORED = ("topology", "average_moments_every")
ITEMSIZES = {"float32": 4, "bfloat16": 2, "int8": 1, "int4": 0.5, "int1": 1 / 8 + 2 / 256, "auto": 1}
LATEST = "wandb/latest-run"
MAX_CLOCK_OFFSET_S = 3
MEMORY_KEYS = (
    *("model.", "train.amp", "train.average_moments_every", "train.backend", "train.comm_dtype", "train.compile"),
    *("train.context_length", "train.gossip_every", "train.island_size", "train.optim.mean_of", "train.optim.name"),
)
NOT_FINITE = "the loss is"
PER_NODE_KEYS = (
    *("log_dir", "data_dir", "checkpoint", "in_memory", "log.run_name", "log.wandb_log", "log.wandb_project"),
    *("train.device", "train.compile", "train.micro_batch_size"),
)
STALL = timedelta(hours=1)
UNFINISHED = ".*.tmp"
flag_sockets: set[int] = set()
slowest = None
