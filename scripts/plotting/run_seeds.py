"""Which runs are the seeds of one variant, so that `plot` may average them.

Seeds never contradict each other: in a setting that both have, their workers, their data, or what a resume has changed.
Of such runs, two are joined on either of two grounds:

* Their names differ only in their seeds, as base-1 and base-2 do. Their code may then differ, and one may lack a key.
* They have the same keys and the same code.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Self

from scripts.common.run_files import RunFiles, find_nan_step
from scripts.plotting.run_differences import list_evaluation_sizes, list_omitted_keys

Seeds = list[RunFiles]  # the runs of one variant, which may be a single one
Pattern = tuple[str | None, ...]  # the parts of a text, with None where it has its run's seed

# The digits of a checkpoint's step, of a timestamp, and of a number such as 0.1 or 3e-4 are no seed.
_NUMBER = re.compile(r"(step-\d+|\d{8}-\d{6}|\d+(?:\.\d+)?(?:e-\d+)?)")
_MAX_SEEDS_IN_A_TEXT = 3

_ORIGIN_KEYS = ("checkpoint", "init_from")

# These need not be equal. Paths are compared by their patterns, and datasets by their identities.
_VARYING_KEYS = ("train.seed", "dataset", "data_dir", *_ORIGIN_KEYS)


@dataclass
class _Group:
    """Runs that are seeds of one variant.

    Attributes:
        traits: what no further seed may contradict. What is unknown of all runs is missing.
        origins: the patterns that fit the `checkpoint` and `init_from` of every run.
        names: the pattern of each run's name.
        places: the same, with the directory that holds the run.
        programs: each run's settings and source hash.
    """

    runs: Seeds
    seeds: set[int]
    traits: dict[str, object]
    origins: set[Pattern]
    names: set[Pattern]
    places: set[tuple[Path, Pattern]]
    programs: set[tuple[str, str | None]]

    def admits(self, other: Self) -> bool:
        if not self.seeds.isdisjoint(other.seeds) or self.origins.isdisjoint(other.origins):
            return False
        return all(self.traits.get(key, value) == value for key, value in other.traits.items())

    def absorb_(self, other: Self) -> None:
        self.runs += other.runs
        self.seeds |= other.seeds
        self.traits |= other.traits
        self.origins &= other.origins
        self.names |= other.names
        self.places |= other.places
        self.programs |= other.programs


def group_seeds(runs: list[RunFiles]) -> list[Seeds]:
    """Return the runs of each variant, in the given order. A run that is given twice counts once."""
    runs = list(dict.fromkeys(runs))

    # The closest ties come first, because a repetition or a colleague's copy may compete for the place of a seed.
    groups = _make_single_groups(runs)
    groups = _merge(groups, lambda a, b: not a.places.isdisjoint(b.places))
    groups = _merge(groups, lambda a, b: not a.names.isdisjoint(b.names))
    groups = _merge(groups, lambda a, b: not a.programs.isdisjoint(b.programs))

    position = {run: index for index, run in enumerate(runs)}
    return [sorted(group.runs, key=position.__getitem__) for group in groups]


def list_late(seeds: Seeds) -> Seeds:
    """Return the seeds that have steps left, if at least two others have finished. A seed with a NaN is neither."""
    sound = [run for run in seeds if find_nan_step(run) is None]
    unfinished = [run for run in sound if not run.is_finished]
    return unfinished if len(sound) - len(unfinished) >= 2 else []


def _merge(groups: list[_Group], are_tied: Callable[[_Group, _Group], bool]) -> list[_Group]:
    """Add each group to the first earlier one that is tied to it and admits it, and return those that remain."""
    merged: list[_Group] = []
    for group in groups:
        for earlier in merged:
            if are_tied(earlier, group) and earlier.admits(group):
                earlier.absorb_(group)
                break
        else:
            merged.append(group)
    return merged


def _make_single_groups(runs: list[RunFiles]) -> list[_Group]:
    omitted = dict.fromkeys(list_omitted_keys(runs))
    settings = {run: {k: v for k, v in (omitted | run.config).items() if k not in _VARYING_KEYS} for run in runs}
    settings_text = {run: str(sorted(settings[run].items())) for run in runs}
    names = _choose_name_patterns(runs)

    # A run without a record is assumed to have the data of the first with its path, and the code of the first with its
    # settings.
    data_at = {run.config["data_dir"]: run.data for run in reversed(runs) if run.data}
    code_with = {settings_text[run]: run.source_hash for run in reversed(runs) if run.source_hash}

    groups = []
    for run in runs:
        data_dir = run.config["data_dir"]
        known = {"(workers)": run.n_workers, "(evaluation sizes)": list_evaluation_sizes([run])}
        traits = {key: value for key, value in known.items() if value}
        traits |= {"(data)": run.data or data_at.get(data_dir, data_dir), "(changes)": run.changes, **settings[run]}

        origin = "\n".join(run.config.get(key, "") for key in _ORIGIN_KEYS)
        group = _Group(
            runs=[run],
            seeds={run.seed},
            traits=traits,
            origins=set(_list_patterns(origin, run.seed)),
            names={names[run]},
            places={(run.real_path.parent, names[run])},
            programs={(settings_text[run], run.source_hash or code_with.get(settings_text[run]))},
        )
        groups.append(group)
    return groups


def _choose_name_patterns(runs: list[RunFiles]) -> dict[RunFiles, Pattern]:
    """Return the pattern of each run's name that fits another seed's name too, or else its path.

    The one with the fewest seeds is taken. So v2-2 goes with v2-1, and not with v1-1.
    """
    candidates = {run: _list_name_patterns(run) for run in runs}
    seeds_with: dict[Pattern, set[int]] = defaultdict(set)
    for run, patterns in candidates.items():
        for pattern in patterns:
            seeds_with[pattern].add(run.seed)

    return {
        run: next((pattern for pattern in patterns if len(seeds_with[pattern]) > 1), (str(run.real_path),))
        for run, patterns in candidates.items()
    }


def _list_name_patterns(run: RunFiles) -> list[Pattern]:
    """Return the patterns of a run's name that have a seed. That may also be in the parent, as in seed-1/base."""
    path = run.real_path
    _, *of_name = _list_patterns(path.name, run.seed)
    _, *with_parent = _list_patterns(f"{path.parent.name}/{path.name}", run.seed)
    return of_name or with_parent


def _list_patterns(text: str, seed: int) -> list[Pattern]:
    """Return each way to read numbers in a text as the seed, beginning with none. In relu2-2, only the last is one."""
    parts = _NUMBER.split(text)
    positions = [i for i, part in enumerate(parts) if part.isdecimal() and int(part) == seed]
    return [
        tuple(None if i in chosen else part for i, part in enumerate(parts))
        for n_chosen in range(_MAX_SEEDS_IN_A_TEXT + 1)
        for chosen in combinations(positions, n_chosen)
    ]
