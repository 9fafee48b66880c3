"""train.py on emulated heterogeneous hardware: each worker also sleeps for a fixed time per training sequence.

python -m decent launch --nproc_per_node=4 -m scripts.lab.unequal docs/results/small.toml train.shares=auto
"""

import sys
import time

from torch import Tensor

import train
from decent import World
from model import GPT

SLEEP_MS = (25, 35, 58, 175)  # Per sequence, by rank. The ratios are 1 : 1.4 : 2.3 : 7.


class SlowGPT(GPT):
    def forward(self, idx: Tensor, targets: Tensor | None = None) -> tuple[Tensor | None, Tensor | None]:
        if self.training:
            sequence_ms = SLEEP_MS[World.from_env().rank % len(SLEEP_MS)]
            time.sleep(len(idx) * sequence_ms / 1000)
        return super().forward(idx, targets)


if __name__ == "__main__":
    sys.exit(train.main(model_class=SlowGPT))
