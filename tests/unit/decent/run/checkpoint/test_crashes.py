"""A kill, a power cut and an error at every file operation of a save.

sweep.py and deadline.py in tests/support/crashes/ have the invariants.
"""

import itertools
from functools import cache, partial
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from decent.files import atomic
from decent.run.checkpoint import storage
from decent.run.checkpoint.format import checkpoint_name
from tests.support.crashes.recorder import Limits
from tests.support.crashes.saves import Cluster, Save, open_bench, room_for
from tests.support.crashes.sweep import Sweep

pytestmark = pytest.mark.fault

CLUSTERS = {
    "gossip on one disk": Cluster("decentdp", "aaa", ranks_per_node=1),
    "gossip on two disks": Cluster("decentdp", "ab", ranks_per_node=2),
    "gossip on a bucket": Cluster("decentdp", "aa", ranks_per_node=2, is_bucket=True),
    "DDP on one disk": Cluster("pytorchddp", "aa", ranks_per_node=1),
    "DDP on two disks": Cluster("pytorchddp", "ab", ranks_per_node=1),
}
HISTORIES = {  # the earlier saves
    "empty": [],
    "emergency": [Save(2, limits=Limits(room_for(1.5)))],
    "whole": [Save(4), Save(6, last_step=4)],  # The first is permanent.
}
SAVES = {
    "scheduled": Save(10),
    "stop without links": Save(9, is_stop=True, limits=Limits(has_links=False)),
    "stop": Save(9, is_stop=True),
}
ROOMS = {  # in states, from the number in a directory's whole checkpoint
    "ample": None,
    "all fit": lambda n_states: n_states + 0.5,
    "all but one fit": lambda n_states: n_states - 0.5,
    "one fits": lambda n_states: 1.5,
}
ORDERS = (False, True)  # whether the highest rank is the fastest


class Case(NamedTuple):
    cluster: str
    history: str
    save: str
    room: str
    is_reversed: bool = False

    def __str__(self):
        return ", ".join(self[:4]) + ", reversed" * self.is_reversed

    @property
    def is_distinct(self):
        """Return False for a case that cannot happen, or that repeats another."""
        cluster = CLUSTERS[self.cluster]
        if cluster.is_bucket and self.save == "stop":
            return False
        if not cluster.gossips:
            return self.save == "scheduled" and self.history != "emergency" and self.room != "one fits"
        return self.room != "one fits" or cluster.n_states_per_directory > 2

    @property
    def is_slow(self):
        """Return True for every other case of gossip, as on a checkerboard. CI then has each save in one order."""
        factors = (CLUSTERS, HISTORIES, SAVES, ROOMS, ORDERS)
        positions = [list(values).index(value) for values, value in zip(factors, self, strict=True)]
        return CLUSTERS[self.cluster].gossips and sum(positions) % 2 == 1


ALL_CASES = [
    case
    for case in itertools.starmap(Case, itertools.product(CLUSTERS, HISTORIES, SAVES, ROOMS, ORDERS))
    if case.is_distinct
]
# One for each way that a save can take.
MAIN_CASES = [
    Case("gossip on one disk", "whole", "scheduled", "ample"),
    Case("gossip on one disk", "whole", "stop", "ample"),
    Case("gossip on one disk", "empty", "stop without links", "ample"),
    Case("gossip on one disk", "empty", "stop without links", "all fit"),
    Case("gossip on one disk", "emergency", "scheduled", "all but one fit"),
    Case("gossip on one disk", "whole", "stop", "one fits"),
    Case("gossip on two disks", "empty", "stop without links", "all fit"),
    Case("gossip on two disks", "emergency", "scheduled", "all but one fit", is_reversed=True),
    Case("gossip on a bucket", "empty", "stop without links", "all but one fit"),
    Case("DDP on one disk", "whole", "scheduled", "all fit"),
    Case("DDP on two disks", "whole", "scheduled", "ample"),
]
OTHER_CASES = [
    pytest.param(case, marks=pytest.mark.slow if case.is_slow else pytest.mark.extended)
    for case in ALL_CASES
    if case not in MAIN_CASES
]


@pytest.fixture(scope="module")
def prepare(tmp_path_factory):
    """Provide a function that returns the Sweep of a case."""

    @cache
    def build_history(cluster, history):
        state = cluster.empty_state()
        for save in HISTORIES[history]:
            state = bench.save(cluster, state, save).state
        return state

    def prepare(case):
        cluster = CLUSTERS[case.cluster]
        state = build_history(cluster, case.history)
        save = SAVES[case.save]._replace(last_step=bench.resume(cluster, state).step, is_reversed=case.is_reversed)

        if ROOMS[case.room]:
            used_bytes = sum(len(data) for name, data in state.items() if data and name.startswith("a/"))
            quota_bytes = used_bytes + room_for(ROOMS[case.room](cluster.n_states_per_directory))
            save = save._replace(limits=save.limits._replace(quota_bytes=quota_bytes))
        return Sweep(bench, cluster, state, save)

    with open_bench(tmp_path_factory.mktemp("crashes")) as bench:
        yield prepare


@pytest.mark.parametrize("case", [*MAIN_CASES, *OTHER_CASES], ids=str)
def test_no_kill_or_power_cut_loses_a_checkpoint(prepare, case):
    sweep = prepare(case)
    sweep.crash_everywhere()
    print(dict(sweep.n_states))
    assert sweep.violations == {}


@pytest.mark.slow
@pytest.mark.parametrize("case", MAIN_CASES, ids=str)
def test_no_failed_operation_loses_a_checkpoint_or_ends_the_run(prepare, case):
    sweep = prepare(case)
    sweep.fail_everywhere()
    print(dict(sweep.n_states))
    assert sweep.violations == {}


# --- The sweep finds bugs ---


def skip_sync_of_files(patch):
    patch.setattr(atomic, "os", SimpleNamespace(fsync=lambda descriptor: None))


def skip_sync_of_directories(patch):
    patch.setattr(storage, "_sync_directory", lambda directory: None)


def remove_before_the_index(patch, name):
    write_index = storage.write_index

    def remove_and_write_index(path, *args, **options):
        if path.name != name:
            storage.remove(path.with_name(name))
        write_index(path, *args, **options)

    patch.setattr(storage, "write_index", remove_and_write_index)


BUGS = {
    "no fsync of files": (skip_sync_of_files, "scheduled"),
    "no fsync of directories": (skip_sync_of_directories, "scheduled"),
    "older checkpoint goes early": (partial(remove_before_the_index, name=checkpoint_name(6)), "scheduled"),
    "emergency checkpoint goes early": (
        partial(remove_before_the_index, name=checkpoint_name(9, emergency=True)),
        "stop",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("bug", BUGS)
def test_sweep_finds_a_planted_bug(prepare, monkeypatch, bug):
    plant, save = BUGS[bug]
    sweep = prepare(Case("gossip on one disk", "whole", save, "ample"))
    plant(monkeypatch)
    sweep.crash_everywhere()
    assert any(violation.startswith("the run resumes") for violation in sweep.violations)
