"""Metrics: running means of scalars from the training loop, and the file metrics.jsonl."""

import json
import math
from collections import Counter
from pathlib import Path
from typing import Literal, get_args

import torch
from loguru import logger
from torch import Tensor

from decent.ranks.world import World
from decent.run.files import LINES, append_line, log_write_errors, new_file

Metrics = dict[str, float]  # one line of metrics.jsonl
Window = Literal["line", "evaluation"]  # Progress lines and evaluations each report the means since their last one.


class RunningMeans:
    """Averages scalars that may live on a GPU. Only take() synchronizes with it."""

    def __init__(self) -> None:
        self._unread: dict[tuple[str, torch.device], list[Tensor]] = {}
        self._sums: dict[Window, dict[str, float]] = {window: {} for window in get_args(Window)}
        self._counts: dict[Window, Counter[str]] = {window: Counter() for window in get_args(Window)}

    def add(self, name: str, scalar: Tensor) -> None:
        """Record a 0-dimensional tensor, which must not change afterward."""
        self._unread.setdefault((name, scalar.device), []).append(scalar)

    def take(self, window: Window) -> Metrics:
        """Return the means over a window, and start the next one. NaN and infinite values are ignored."""
        self._read_from_devices()
        sums = self._sums[window]
        counts = self._counts[window]
        self._sums[window] = {}
        self._counts[window] = Counter()

        names = sorted(sums, key=lambda name: name != "loss")  # The loss comes first.
        return {name: sums[name] / counts[name] if counts[name] else math.nan for name in names}

    def _read_from_devices(self) -> None:
        for (name, _), scalars in self._unread.items():
            values = torch.stack(scalars)
            total = values.nan_to_num(nan=0, posinf=0, neginf=0).sum().item()
            n_finite = int(values.isfinite().sum().item())

            for window in get_args(Window):
                self._sums[window][name] = self._sums[window].get(name, 0.0) + total
                self._counts[window][name] += n_finite
        self._unread = {}


def append_metrics(path: Path, metrics: Metrics) -> None:
    """Append a line to metrics.jsonl in the background. JSON has no NaN, so such a value becomes null."""
    line = json.dumps({key: value if math.isfinite(value) else None for key, value in metrics.items()})

    def write() -> None:
        with log_write_errors(path.name):
            append_line(path, line)

    LINES.submit(write)


def resume_metrics(world: World, path: Path, step: int) -> Metrics:
    """Bring metrics.jsonl on every disk to its state at a step, and return its last line or {}. A collective."""
    local_last: Metrics = {}
    if world.is_writer:
        with log_write_errors(path.name):
            local_last = keep_metrics(path, until=step)

    last_by_rank = world.all_gather(local_last)
    source = max(range(world.world_size), key=lambda rank: last_by_rank[rank].get("step", -1))
    last = last_by_rank[source]

    # A node that has just joined, or was away, gets the file from the node that has the most.
    is_behind = world.is_writer and local_last.get("step") != last.get("step")
    if any(world.all_gather(is_behind)):
        content = world.broadcast(path.read_bytes() if world.rank == source else b"", source)
        if is_behind:
            with log_write_errors(path.name), new_file(path) as file:
                file.write(content)
    return last


def keep_metrics(path: Path, *, until: int) -> Metrics:
    """Remove the lines after a step, and broken ones, from metrics.jsonl. Return the last remaining line, or {}."""
    if not path.exists():
        return {}

    last: Metrics = {}
    lines = path.read_bytes().splitlines()
    with new_file(path) as file:
        for number, line in enumerate(lines, start=1):
            try:
                metrics = json.loads(line)
                if metrics["step"] <= until:
                    file.write(line + b"\n")
                    last = metrics
            except (ValueError, KeyError, TypeError):
                logger.warning(f"{path}: line {number} is malformed and was removed")
    return last
