"""Reading a run's config.toml and metrics.jsonl, for code that can do without them.

A file that is missing, damaged or not for this user counts as empty. A lasting error of the file system is raised.
"""

import json
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

from decent.files import reading


def read_settings(run_dir: Path) -> dict[str, Any]:
    contents = reading.read_if_accessible(run_dir / "config.toml") or b""
    with suppress(ValueError):
        return tomllib.loads(contents.decode())
    return {}


def read_evaluations(run_dir: Path) -> dict[int, dict[str, Any]]:
    """Return the records by step, without damaged lines and one that is still being written."""
    contents = reading.read_if_accessible(run_dir / "metrics.jsonl") or b""
    evaluations = {}
    for line in contents.splitlines():
        with suppress(ValueError, KeyError, TypeError):
            record = json.loads(line)
            evaluations[int(record["step"])] = record
    return evaluations
