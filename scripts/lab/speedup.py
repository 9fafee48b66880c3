"""Print how many times sooner several machines reach a loss than one machine.

    python -m scripts.lab.speedup docs/results/llama.toml machines --step-ms 5424 2713 1392 --loss 3.5 3.1

The study has runs of several lengths for each number of workers, each with a complete schedule. The steps that a loss
takes are interpolated between two of them, linearly in the logarithm of the steps. Nothing is trained.
"""

import argparse
import sys
from collections import defaultdict
from pathlib import Path
from statistics import mean

import numpy as np

from scripts.common.command_line import make_parser, with_exit_code
from scripts.common.loss_curve import Curve, steps_to_reach
from scripts.common.markdown_table import markdown
from scripts.experiments import read_results
from scripts.lab.plan import read_plan
from scripts.lab.trials import Row, configure


@with_exit_code
def main(argv: list[str] | None) -> None:
    parser = make_parser(__doc__)
    add = parser.add_argument
    add("plan", type=Path, help="TOML file of `experiments`")
    add("study", help="name of a study in the plan")
    add("--step-ms", type=float, nargs="+", required=True, help="step time for each number of workers, fewest first")
    add("--loss", type=float, nargs="+", required=True, help="validation losses to reach")
    print(markdown(tabulate(parser.parse_args(argv))))


def tabulate(args: argparse.Namespace) -> list[Row]:
    """Return one row for each number of workers. The fewest are the reference."""
    curves = read_curves(args.plan, args.study)
    if len(args.step_ms) != len(curves) or min(args.step_ms) <= 0:
        raise ValueError(f"--step-ms {args.step_ms}: give a positive time for each of {list(curves)} workers")

    rows = [
        {"machines": str(n_workers), "ms/step": f"{step_ms:,.0f}"}
        for n_workers, step_ms in zip(curves, args.step_ms, strict=True)
    ]
    for loss in args.loss:
        steps = np.array([steps_to_reach(loss, curve) for curve in curves.values()])
        times_ms = steps * args.step_ms
        for row, n_steps, time_ms in zip(rows, steps, times_ms, strict=True):
            row[f"steps to {loss:g}"] = f"{n_steps:,.0f}"
            row[f"speedup to {loss:g}"] = f"{times_ms[0] / time_ms:.1f}"
    return rows


def read_curves(path: Path, name: str) -> dict[int, Curve]:
    """Return the curve of each number of workers in a finished study, fewest first."""
    plan, config = read_plan(path)
    if name not in plan.studies:
        raise ValueError(f"{path} has no study {name}; use one of {', '.join(plan.studies)}")

    study = plan.studies[name]
    results = read_results(path.with_suffix(".jsonl"))
    if study.missing_trials(results):
        raise ValueError(f"study {name} is unfinished: run python -m decent experiments {path} --only {name}")

    losses = study.reported_losses(results)
    curves: dict[int, Curve] = defaultdict(dict)
    for variant, trials in study.reported_trials(results).items():
        n_steps = configure(config, trials[0]).train.n_steps
        curves[trials[0].workers][n_steps] = mean(losses[variant])
    return dict(sorted(curves.items()))


if __name__ == "__main__":
    sys.exit(main())
