"""What a run's train.log says about each of its starts. config.toml has only the settings of the last one."""

import re
from itertools import pairwise
from typing import NamedTuple

WORKERS = "workers"  # No key of the configuration has their number.

# A start logs these lines in this order: see Job.open() in decent/run/job.py. `decent join` may omit the first.
_DIRECTORY_LINE = re.compile(r"\] Run directory: .*")
_HARDWARE_LINE = re.compile(r"\] Backend: .*; (\d+) workers? on (\d+) nodes?, (.*), torch ")
_SHARED_GPUS_LINE = "] Shared GPUs: "
_RESUME_LINE = re.compile(r"\] Resumed from .*: step (\d+)")
_OTHER_DATA_LINE = re.compile(r"\] Earlier .* from step \d+ on: the dataset has changed")
_SAVE_LINE = "] Saved checkpoint "

_CHANGED_KEY = re.compile(r"; ([\w.]+) = ([^;]*), was ([^;]*)")  # in the first of these lines

# A resume may change these keys without changing what the run trains. A dataset may only have moved.
_HARMLESS_KEYS = re.compile(
    r"""
      log\..* | log_dir | dataset | data_dir | in_memory | checkpoint | init_from
    | train\.(compile | device | micro_batch_size | share_gpus | transport)
    | train\.(patience | profile | silence_limit_s | stop_on_nan | timeout_s)
    """,
    re.VERBOSE,
)


class Hardware(NamedTuple):
    n_workers: int
    n_nodes: int
    device: str
    shares_gpus: bool


class Change(NamedTuple):
    """A training setting that got another value when the run resumed from a step."""

    step: int
    key: str
    old: str
    new: str


class Start(NamedTuple):
    step: int
    hardware: Hardware
    changes: list[Change]  # of the settings and the data, since the last checkpoint
    has_saved: bool


def parse_starts(log: str) -> list[Start]:
    """Return the starts in the text of a train.log, in their order."""
    matches = list(_HARDWARE_LINE.finditer(log))
    bounds = [0, *(match.start() for match in matches), len(log)]
    parts = [log[begin:end] for begin, end in pairwise(bounds)]

    starts = []
    for match, (before, after) in zip(matches, pairwise(parts), strict=True):
        n_workers, n_nodes, device = match.groups()
        hardware = Hardware(int(n_workers), int(n_nodes), device, shares_gpus=_SHARED_GPUS_LINE in after)

        resume = _RESUME_LINE.search(after)
        step = int(resume[1]) if resume else 0

        directory_line = (_DIRECTORY_LINE.findall(before) or [""])[-1]
        changes = [
            Change(step, key, old=old, new=new)
            for key, new, old in _CHANGED_KEY.findall(directory_line)
            if not _HARMLESS_KEYS.fullmatch(key)
        ]
        if _OTHER_DATA_LINE.search(after):
            changes.append(Change(step, "dataset", old="another", new=""))

        starts.append(Start(step, hardware, changes, has_saved=_SAVE_LINE in after))
    return starts


def select_effective(starts: list[Start], last_step: int) -> list[Start]:
    """Return the starts that have left a checkpoint or an evaluation, of a run whose last one is at last_step."""
    reached_steps = [*(start.step for start in starts), last_step][1:]
    return [
        start
        for start, reached_step in zip(starts, reached_steps, strict=True)
        if start.has_saved or reached_step > start.step
    ]


def list_changes(starts: list[Start]) -> tuple[Change, ...]:
    """Return how the training settings, the data and the number of workers have changed in the course of a run."""
    changes: list[Change] = []
    for previous, start in pairwise(starts):
        has_begun_anew = start.step <= starts[0].step
        if has_begun_anew:
            changes.clear()
            continue

        changes += start.changes
        old = previous.hardware.n_workers
        new = start.hardware.n_workers
        if old != new:
            changes.append(Change(start.step, WORKERS, old=str(old), new=str(new)))
    return tuple(changes)
