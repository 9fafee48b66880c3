"""The settings in which runs differ, as the table and the legend of `plot` name them."""

import re
from itertools import groupby
from typing import Any

from config import Config
from decent.settings.schema import ABSENT
from scripts.common.run_files import RunFiles
from scripts.common.run_starts import WORKERS

Settings = dict[str, Any]

# These settings name the method.
METHOD = ("train.backend", "train.optim.name")

# No key of the configuration has the source hash or the changes at resumes, so they get these names.
CODE = "code"
CHANGES = "changes"
_CODE_DIGITS = 7

# The values of these settings are self-explanatory, so they are shown without their key.
_SELF_EXPLANATORY = (*METHOD, "train.lr_schedule.name", CHANGES)


def list_differences(runs: list[RunFiles]) -> list[Settings]:
    """Return each run's values of the settings that differ, beginning with those that tell the most runs apart.

    A run lacks the settings that are unset in it, and those that its method ignores. A key that its checkout did not
    have is ABSENT.
    """
    settings = _list_comparable_settings(runs)
    all_keys = dict.fromkeys(key for run_settings in settings for key in run_settings)
    n_values = {key: len({str(run_settings.get(key)) for run_settings in settings}) for key in all_keys}

    keys = [key for key in all_keys if n_values[key] > 1]
    keys.sort(
        key=lambda key: (
            key in (CHANGES, CODE),
            -n_values[key],
            key not in _SELF_EXPLANATORY,
            not key.startswith("train."),
        )
    )

    return [
        {key: run_settings[key] for key in keys if key in run_settings and key not in run.unused_keys}
        for run, run_settings in zip(runs, settings, strict=True)
    ]


def _list_comparable_settings(runs: list[RunFiles]) -> list[Settings]:
    """Return each run's settings with its workers and code, and without paths that say nothing about its data."""
    has_same_data = all(run.data for run in runs) and len({run.data for run in runs}) == 1
    workers_differ = len({run.n_workers for run in runs if run.n_workers}) > 1
    code_differs = has_mixed_code(runs)

    omitted_keys = list_omitted_keys(runs)
    absent = {key: ABSENT for run in runs for key in run.config if key not in omitted_keys}

    all_settings = []
    for run in runs:
        settings = {WORKERS: run.n_workers if workers_differ else None, **run.config}
        settings |= {key: value for key, value in absent.items() if key not in settings}
        settings[CHANGES] = _describe_changes(run)
        if code_differs:
            settings[CODE] = (run.source_hash or "unknown")[:_CODE_DIGITS]
        if settings["data_dir"] == f"./data/{settings['dataset']}":  # The name of the dataset says as much.
            settings["data_dir"] = None
        if has_same_data:
            settings |= {"dataset": None, "data_dir": None}
        all_settings.append({key: value for key, value in settings.items() if value not in (None, "")})
    return all_settings


def _describe_changes(run: RunFiles) -> str:
    """Return what a run's resumes have changed, as in "lr was 0.03 until step 100"."""
    phrases = []
    for step, changes in groupby(run.changes, key=lambda change: change.step):
        old_values = [f"{change.key.split('.')[-1]} was {change.old}" for change in changes]
        phrases.append(f"{' and '.join(old_values)} until step {step:,}")
    return ", ".join(phrases)


def list_omitted_keys(runs: list[RunFiles]) -> set[str]:
    """Return those of the runs' keys that a config.toml omits while they have their default."""
    keys = {key for run in runs for key in run.config}
    return {key for key, facts in Config.key_facts().items() if key in keys and not facts.is_always_stored}


def has_mixed_code(runs: list[RunFiles]) -> bool:
    """Return whether the runs have several source hashes, as far as they have recorded them."""
    return len({run.source_hash for run in runs if run.source_hash}) > 1


def list_evaluation_sizes(runs: list[RunFiles]) -> list[float]:
    """Return the distinct numbers of validation sequences, as far as the runs have recorded them."""
    return sorted({evaluation.get("val_sequences", 0) for run in runs for evaluation in run.evaluations} - {0})


def select_shared(by_run: list[Settings]) -> Settings:
    """Return the settings in which some runs agree."""
    first, *others = by_run
    return {key: value for key, value in first.items() if all(settings.get(key) == value for settings in others)}


def format_setting(key: str, value: object) -> str:
    """Return a setting in short, as in "lr=0.001"."""
    if key in _SELF_EXPLANATORY:
        return str(value)

    name = key.split(".")[-1]
    if value is ABSENT:
        return f"{name} {ABSENT}"

    checkpoint = re.search(r"([^/]+)/checkpoint/step-(\d+)/?$", str(value))
    if checkpoint:
        value = f"{checkpoint[1]} step {int(checkpoint[2]):,}"
    return f"{name}={value}"
