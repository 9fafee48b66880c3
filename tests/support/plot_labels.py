"""The labels of scripts/plot.py's legend, without the time that drawing a figure takes."""

from scripts import plot
from scripts.plotting.run_seeds import group_seeds


def label_runs(runs, *, each=False):
    return plot._label_curves(runs, plot._list_curves(runs, group_seeds(runs), each=each))
