"""The disk space that a run's checkpoints and best model will take, and the warning if there is too little."""

import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from loguru import logger

from decent.files import reading
from decent.files.terminal import format_bytes
from decent.run import Config
from decent.run.checkpoint import retention
from decent.run.checkpoint.storage import list_tensors
from decent.run.weights import best_model


class Sizes(NamedTuple):
    checkpoint_bytes: int  # of the files that the ranks on one disk write for one checkpoint
    model_bytes: int


def tensor_bytes(tree: object) -> int:
    """Return the size of all tensors in nested dicts, lists and tuples."""
    return sum(tensor.nbytes for tensor in list_tensors(tree))


def count_planned(cfg: Config, first_step: int) -> tuple[int, int]:
    """Return how many new checkpoints a disk holds at most, and how many of the earlier recent ones stay beside them.

    That is while the last one is written: the permanent ones have all accumulated, and none has been removed for it.
    """
    n_steps = cfg.train.n_steps
    n_recent = cfg.log.keep_checkpoints + 1

    def multiples(interval: int | None) -> range:
        return range((first_step // interval + 1) * interval, n_steps + 1, interval) if interval else range(0)

    regular = multiples(cfg.log.checkpoint_interval or cfg.log.eval_interval)
    permanent = multiples(cfg.log.keep_interval)
    one_off = {step for step in (cfg.train.last_stable_step, n_steps) if step and step > first_step}

    # Only the ends of the ranges are listed, since a run may save a million times.
    recent = sorted({*regular[-n_recent:], *permanent[-n_recent:], *one_off})[-n_recent:]
    others = {*recent, *filter(cfg.keeps_for_good, one_off)}
    n_new = len(permanent) + sum(step not in permanent for step in others)
    return n_new, n_recent - len(recent)


def warn_unless_room(folder: Path, cfg: Config, first_step: int, sizes: Sizes) -> None:
    """Warn if a disk cannot hold what the run is going to write to a directory of checkpoints, and beside it."""
    n_new, n_earlier = count_planned(cfg, first_step)
    if n_new == 0:
        return

    with suppress(OSError), reading.without_retries():  # The first write reports what is wrong with the directory.
        newest_first = retention.list_replaceable(folder, first_step, cfg.keeps_for_good)[::-1]
        freed_bytes = _file_bytes(file for path in newest_first[n_earlier:] for file in reading.list_directory(path))
        needed_bytes = n_new * sizes.checkpoint_bytes - freed_bytes

        # A new best model is written beside the old one, also after the last checkpoint.
        best_path = folder.parent / best_model.FILE_NAME
        best_bytes = 2 * sizes.model_bytes - _file_bytes([best_path])
        contents = f"up to {n_new} new checkpoints of about {format_bytes(sizes.checkpoint_bytes)}"
        if _share_a_disk(folder, folder.parent):
            needed_bytes += best_bytes
            contents += f", and two copies of {best_path.name} while it is replaced"
        elif shortage := _describe_shortage(folder.parent, best_bytes):
            logger.warning(f"{shortage} for {best_path.name}: free some space, or choose another log_dir")

        if shortage := _describe_shortage(folder, needed_bytes):
            logger.warning(
                f"{shortage} for {contents}. When it is full, older checkpoints are removed early, and then no "
                "whole one is saved: free some space, lower log.keep_checkpoints, raise log.keep_interval, "
                f"or link {folder} to a larger disk"
            )


def lacks_room_for_best_model(folder: Path, model_bytes: int) -> bool:
    """Return whether a directory of checkpoints leaves too little of the run's disk to replace the best model."""
    with suppress(OSError), reading.without_retries():
        return _share_a_disk(folder, folder.parent) and bool(_describe_shortage(folder, model_bytes))
    return False


def _describe_shortage(directory: Path, needed_bytes: int) -> str:
    """Return the start of a warning, or "" if there is enough room."""
    usage = shutil.disk_usage(_nearest_existing(directory))
    size_is_unknown = usage.total == 0  # Some network file systems report none.
    if size_is_unknown or usage.free >= needed_bytes:
        return ""
    return (
        f"The disk of {directory} has {format_bytes(usage.free)} free, but the run needs {format_bytes(needed_bytes)}"
    )


def _share_a_disk(a: Path, b: Path) -> bool:
    return _nearest_existing(a).stat().st_dev == _nearest_existing(b).stat().st_dev


def _nearest_existing(path: Path) -> Path:
    path = path.resolve()
    return next(directory for directory in (path, *path.parents) if reading.exists(directory))


def _file_bytes(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths if reading.is_file(path))
