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
    """Return the records of metrics.jsonl by step."""
    contents = reading.read_if_accessible(run_dir / "metrics.jsonl") or b""
    records = map(parse_evaluation, contents.splitlines())
    return {record["step"]: record for record in records if record is not None}


def parse_evaluation(line: bytes) -> dict[str, Any] | None:
    """Return the record in a line of metrics.jsonl, or None unless that is a JSON object with an integer "step".

    A crash can damage a line, and the last one may be incomplete. Readers skip such a line, and use all others.
    """
    with suppress(ValueError, KeyError, TypeError):
        record = json.loads(line)
        if isinstance(record["step"], int):
            return record
    return None
