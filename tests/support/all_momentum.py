"""train.py with the momentum of all parameters averaged, including the token embedding's, as in older versions."""

import runpy

from optim import AccumAdamW, Muon, PlainOptimizer

if __name__ == "__main__":
    Muon._is_averaged = lambda self, group: True
    AccumAdamW._is_averaged = lambda self, group: True
    AccumAdamW.limit_moments_ = PlainOptimizer.limit_moments_  # This one discards nothing.
    runpy.run_module("train", run_name="__main__")
