"""train.py with the momentum of all parameters averaged, including the token embedding's.

    python -m decent launch --nproc_per_node=4 -m scripts.lab.all_momentum [MODULE] CONFIG

MODULE is another program in scripts.lab to run in place of train.py, followed by its arguments.

This lowers the loss slightly if no token is rare, but is unstable with GPT-2's vocabulary: see
docs/results/loss.md#optimizers-and-models.
"""

import runpy
import sys

from optim import AccumAdamW, Muon, PlainOptimizer


def main() -> None:
    Muon._is_averaged = lambda self, group: True
    AccumAdamW._is_averaged = lambda self, group: True
    AccumAdamW.limit_moments_ = PlainOptimizer.limit_moments_  # This one discards nothing.

    has_module = len(sys.argv) > 1 and sys.argv[1].startswith("scripts.lab.")
    module = sys.argv.pop(1) if has_module else "train"
    runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
