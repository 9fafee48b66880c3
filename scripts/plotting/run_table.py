"""The table of `plot`: each run's results, their mean over seeds, and whether the runs can be compared."""

from collections.abc import Sequence
from math import isfinite, nan
from statistics import fmean, stdev
from typing import NamedTuple

from data.prefix import common_prefix
from decent.settings.schema import ABSENT
from scripts.common.run_files import RunFiles, is_number
from scripts.plotting.run_differences import (
    METHOD,
    Settings,
    format_setting,
    has_mixed_code,
    list_differences,
    list_evaluation_sizes,
    select_shared,
)
from scripts.plotting.run_seeds import group_seeds, list_late

Row = dict[str, str]

_NAME_CHARACTERS = 50

# The column "method" shows these settings.
_IN_METHOD_COLUMN = (*METHOD, "train.streaming")


class _TimeColumn(NamedTuple):
    heading: str
    unit_s: int
    format_spec: str


_HOURS = _TimeColumn("training hours", 3600, ".3f")
_MINUTES = _TimeColumn("training minutes", 60, ".2f")


class _Results(NamedTuple):
    """A run's results up to one of its evaluations. Times leave out evaluations and checkpoints."""

    last_loss: float
    best_loss: float
    ms_per_step: float | None
    time_s: float | None


def make_table(runs: list[RunFiles]) -> list[Row]:
    """Return a row for each run, and then one for the seeds of each variant, except those that are late."""
    times_s = [run.evaluations[-1].get("total_train_time_s", 0) for run in runs if run.evaluations]
    time_column = _HOURS if max(times_s, default=0) >= _HOURS.unit_s else _MINUTES
    differences = dict(zip(runs, list_differences(runs), strict=True))

    runs_by_row = [[run] for run in runs]
    for seeds in group_seeds(runs):
        late = set(list_late(seeds))
        averaged = [run for run in seeds if run not in late]
        if len(averaged) > 1:
            runs_by_row.append(averaged)
    rows = [_make_row(row_runs, time_column) for row_runs in runs_by_row]

    # This column comes last, because users' scripts count the others.
    cells = [_format_settings(row_runs, differences) for row_runs in runs_by_row]
    if any(cells):
        for row, cell in zip(rows, cells, strict=True):
            row["settings"] = cell
    return rows


def _name_mean(runs: list[RunFiles]) -> str:
    """Return the name of a row with the mean of some runs. If their names are too long, a pattern stands for them."""
    names = [run.real_path.name for run in runs]
    listed = f"mean (sd) of {', '.join(names)}"
    prefix = common_prefix(names)
    return f"mean (sd) of {prefix}*, {len(names)} runs" if prefix and len(listed) > _NAME_CHARACTERS else listed


def _format_settings(runs: list[RunFiles], differences: dict[RunFiles, Settings]) -> str:
    """Return the settings that all runs of a row share, apart from the method, and those that only some have."""
    by_run = [differences[run] for run in runs]
    shared = select_shared(by_run)
    parts = [shorten_name(format_setting(key, shared[key])) for key in shared if key not in _IN_METHOD_COLUMN]

    absent_keys = dict.fromkeys(key for settings in by_run for key in settings if settings[key] is ABSENT)
    for key in absent_keys:
        values = [settings[key] for settings in by_run if settings.get(key, ABSENT) is not ABSENT]
        if values:
            parts.append(f"{shorten_name(format_setting(key, values[0]))} in {len(values)} of {len(by_run)}")

    if has_mixed_code(runs):
        parts.append("mixed code")
    return ", ".join(parts)


def _make_row(runs: list[RunFiles], time_column: _TimeColumn) -> Row:
    """Return the row of one run, or of the mean of several at the latest step at which all have been evaluated."""
    steps_by_run = [{int(evaluation["step"]) for evaluation in run.evaluations} for run in runs]
    common_steps = set.intersection(*steps_by_run)
    step = max(common_steps, default=0)
    results = [_results_at(run, step) for run in runs] if common_steps else []

    config = runs[0].config
    backend, optimizer = (config[key] for key in METHOD)
    method = f"{backend}, {optimizer}"
    n_steps = config["train.n_steps"]
    times = [result.time_s / time_column.unit_s for result in results if result.time_s]

    return {
        "run": shorten_name(name_directory(runs[0]) if len(runs) == 1 else _name_mean(runs)),
        "method": f"streaming {method}" if config.get("train.streaming") else method,
        "steps": f"{step:,} of {n_steps:,}" if step < n_steps else f"{step:,}",
        "last val loss": _format_mean([result.last_loss for result in results], ".4f"),
        "best val loss": _format_mean([result.best_loss for result in results], ".4f"),
        "ms/step": _format_mean([result.ms_per_step for result in results if result.ms_per_step], ",.1f"),
        time_column.heading: _format_mean(times, time_column.format_spec),
    }


def _results_at(run: RunFiles, step: int) -> _Results:
    evaluations = [evaluation for evaluation in run.evaluations if evaluation["step"] <= step]
    losses = [evaluation["val_loss"] for evaluation in evaluations]
    time_s = evaluations[-1].get("total_train_time_s")

    return _Results(
        last_loss=losses[-1] if is_number(losses[-1]) else nan,
        best_loss=min(filter(is_number, losses), default=nan),
        ms_per_step=1000 * time_s / step if time_s and step else None,
        time_s=time_s,
    )


def _format_mean(values: Sequence[float], format_spec: str) -> str:
    """Return a single value as it is, and several as their mean with the sample standard deviation in parentheses."""
    if not values:
        return ""
    if not all(map(isfinite, values)):
        return "NaN"

    mean = format(fmean(values), format_spec)
    return mean if len(values) == 1 else f"{mean} ({stdev(values):{format_spec}})"


def find_caveat(runs: list[RunFiles]) -> str | None:
    """Return why the runs' validation losses cannot be compared with each other, if there is a reason."""
    context_lengths = sorted({run.config["train.context_length"] for run in runs})
    if len(context_lengths) > 1:
        return (
            "these validation losses are not comparable, because they were measured with different context lengths "
            f"({', '.join(map(str, context_lengths))}): compare the models with evaluate.py --context-length"
        )

    sizes = list_evaluation_sizes(runs)
    if len(sizes) > 1:
        return (
            "these validation losses are not comparable, because they were measured with different numbers "
            f"of sequences ({', '.join(map(str, sizes))}): see log.eval_steps and log.eval_full"
        )

    validation_data = sorted({run.data.validation for run in runs if run.data})
    if len(validation_data) > 1:
        return (
            "these validation losses are not comparable, because they were measured on different data "
            f"({'; '.join(validation_data)}): compare the models with evaluate.py"
        )

    # A run that has not recorded its data is assumed to share it with the runs that have the same path.
    data_dirs = sorted({run.config["data_dir"] for run in runs})
    identified_dirs = {run.config["data_dir"] for run in runs if run.data}
    if len(data_dirs) > 1 and identified_dirs != set(data_dirs):
        return f"these validation losses are comparable only if {' and '.join(data_dirs)} have the same validation data"
    return None


def name_directory(run: RunFiles) -> str:
    return "/".join(run.real_path.parts[-2:])


def shorten_name(name: str) -> str:
    """Return a name as one printable line. A long name loses its middle, since names tend to differ at their ends."""
    name = " ".join(name.split())
    name = "".join(character if character.isprintable() else "\ufffd" for character in name)
    return name if len(name) <= _NAME_CHARACTERS else f"{name[:24]}...{name[-23:]}"
