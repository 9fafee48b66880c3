"""train.py with the momentum of all parameters averaged, including the token embedding's.

    python -m decent launch --nproc_per_node=4 -m scripts.lab.all_momentum CONFIG

This lowers the loss slightly if no token is rare, and is unstable with GPT-2's vocabulary: see
docs/results/vocabulary.md. The studies use it for the variants that are marked "all momentum".
"""

import sys

import train
from optim import AccumAdamW, Muon, PlainOptimizer


def main() -> int:
    for optimizer_class in (AccumAdamW, Muon):
        optimizer_class._is_averaged = lambda self, group: True
    AccumAdamW.limit_moments_ = PlainOptimizer.limit_moments_
    return train.main()


if __name__ == "__main__":
    sys.exit(main())
