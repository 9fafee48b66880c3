"""The settings in which runs differ, as the table and the legend of `plot` name them."""

import re
from typing import Any

from config import Config
from decent.settings.schema import ABSENT
from scripts.common.run_files import RunFiles, count_workers, read_recorded_facts, read_source_hash

Settings = dict[str, Any]

# These settings name the method.
METHOD = ("train.backend", "train.optim.name")

# No key of the configuration has the number of workers or the source hash, so they get these names.
WORKERS = "workers"
CODE = "code"
_CODE_DIGITS = 7

# The values of these settings are self-explanatory, so they are shown without their key.
_SELF_EXPLANATORY = (*METHOD, "train.lr_schedule.name")


def list_differences(runs: list[RunFiles]) -> list[Settings]:
    """Return each run's values of the settings that differ, beginning with those that tell the most runs apart.

    A run lacks the settings that are unset in it, and those that its method ignores. A key that its checkout did not
    have is ABSENT.
    """
    settings = _list_comparable_settings(runs)
    all_keys = dict.fromkeys(key for run_settings in settings for key in run_settings)
    n_values = {key: len({str(run_settings.get(key)) for run_settings in settings}) for key in all_keys}

    keys = [key for key in all_keys if n_values[key] > 1]
    keys.sort(key=lambda key: (key == CODE, -n_values[key], key not in _SELF_EXPLANATORY, not key.startswith("train.")))

    return [
        {key: run_settings[key] for key in keys if key in run_settings and key not in run.unused_keys}
        for run, run_settings in zip(runs, settings, strict=True)
    ]


def _list_comparable_settings(runs: list[RunFiles]) -> list[Settings]:
    """Return each run's settings with its workers and code, and without paths that say nothing about its data."""
    facts = [read_recorded_facts(run.directory) for run in runs]
    datasets = {(recorded.training_data, recorded.validation_data) for recorded in facts if recorded}
    has_same_data = all(facts) and len(datasets) == 1
    workers_differ = len(list_worker_counts(runs)) > 1
    code_differs = len(list_source_hashes(runs)) > 1

    key_facts = Config.key_facts()
    all_keys = [key for run in runs for key in run.config]
    absent = {key: ABSENT for key in all_keys if key not in key_facts or key_facts[key].is_always_stored}

    all_settings = []
    for run in runs:
        settings = {WORKERS: count_workers(run.directory) if workers_differ else None, **run.config}
        settings |= {key: value for key, value in absent.items() if key not in settings}
        if code_differs:
            settings[CODE] = (read_source_hash(run.directory) or "unknown")[:_CODE_DIGITS]
        if settings["data_dir"] == f"./data/{settings['dataset']}":  # The name of the dataset says as much.
            settings["data_dir"] = None
        if has_same_data:
            settings |= {"dataset": None, "data_dir": None}
        all_settings.append({key: value for key, value in settings.items() if value not in (None, "")})
    return all_settings


def list_worker_counts(runs: list[RunFiles]) -> set[int]:
    """Return the distinct numbers of workers, as far as the runs have recorded them."""
    counts = [count_workers(run.directory) for run in runs]
    return {count for count in counts if count is not None}


def list_source_hashes(runs: list[RunFiles]) -> set[str]:
    """Return the distinct source hashes, as far as the runs have recorded them."""
    return {source_hash for run in runs if (source_hash := read_source_hash(run.directory))}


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
