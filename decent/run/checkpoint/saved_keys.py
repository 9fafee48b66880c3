"""Telling a key that the code has lost from a misspelled one, in a run's config.toml."""

from collections.abc import Iterable
from pathlib import Path

from decent.run.checkpoint.storage import list_checkpoints, read_indexes


def select_misspelled(run_dir: Path, gone: Iterable[str]) -> list[str]:
    """Return those of these keys or tables that the code of the run's checkpoints did not have either.

    All checkpoints count, because config.toml may be older than the newest. If the version that wrote it did not list
    its keys, any may have existed.
    """
    indexes = list(read_indexes(list_checkpoints(run_dir)))
    whole = [index for index in indexes if not index.about.get("left")]
    describing = whole or indexes  # An emergency checkpoint need not replace config.toml.
    if not describing or "keys" not in describing[-1].stored_about:
        return []

    keys = {key for index in indexes for key in index.stored_about.get("keys", [])}
    return [name for name in gone if not any(key == name or key.startswith(f"{name}.") for key in keys)]
