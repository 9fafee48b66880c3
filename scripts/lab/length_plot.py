"""The plot of convergence studies whose variants differ in their backend and in the length of the run.

The studies of a plan that name the same picture get a panel each.
"""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import mean

from scripts.common.figures import method_color, save_picture
from scripts.lab.plan import Study
from scripts.lab.trials import Results, configure

# isort: split
from matplotlib.axes import Axes
from matplotlib.figure import Figure


def draw_lengths(studies: Sequence[Study], results: Results, *, path: Path, config: Path) -> None:
    """Save a plot with the studies side by side, on one scale of losses."""
    fig = Figure(figsize=(2 + 4 * len(studies), 4), layout="constrained")
    axes = fig.subplots(1, len(studies), sharey=True, squeeze=False)[0]
    for ax, study in zip(axes, studies, strict=True):
        _draw_study(ax, study, results, config)

    axes[0].set(ylabel="Final validation loss")
    axes[-1].legend(frameon=False, title="One dot per seed")
    save_picture(fig, path)


def _draw_study(ax: Axes, study: Study, results: Results, config: Path) -> None:
    """Plot the final loss against the number of steps, with a dot per run and a line through the means over seeds.

    Variants share a line if their names agree up to the last comma, as "DDP, 300 steps" and "DDP, 1,200 steps" do.
    """
    losses: dict[str, dict[int, list[float]]] = defaultdict(dict)  # by line, and then by the number of steps
    colors: dict[str, str] = {}
    for name, trials in study.reported_trials(results).items():
        label = name.rsplit(", ", 1)[0]
        train = configure(config, trials[0]).train
        losses[label][train.n_steps] = [results[trial]["val_loss"] for trial in trials]
        colors[label] = method_color(train.backend, streaming=train.streaming)

    for label, by_length in losses.items():
        lengths = sorted(by_length)
        ax.plot(lengths, [mean(by_length[n_steps]) for n_steps in lengths], color=colors[label], label=label)
        for n_steps, seed_losses in by_length.items():
            ax.scatter([n_steps] * len(seed_losses), seed_losses, color=colors[label], s=16)

    ticks = sorted({n_steps for by_length in losses.values() for n_steps in by_length})
    ax.set(xscale="log", xlabel="Length of the run (steps)", title=study.title)
    ax.set_xticks(ticks, [f"{n_steps:,}" for n_steps in ticks])
    ax.minorticks_off()
    ax.grid(color="0.9")
    ax.set_axisbelow(True)
    ax.spines[["top", "right"]].set_visible(False)
