"""The save that follows a signal, on disks that are full or that fail: its first state must not come late.

tests/support/crashes/deadline.py has the invariants.
"""

import errno
from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from decent.files import atomic, reading
from decent.run.checkpoint import retention, writer
from decent.run.checkpoint.format import checkpoint_name
from decent.run.checkpoint.writer import CheckpointSaver
from tests.support.crashes.deadline import LATE_STATE, LONG_PAUSES
from tests.support.crashes.recorder import Extent, Fault, Limits
from tests.support.crashes.saves import Cluster, Save, open_bench, room_for
from tests.support.crashes.sweep import Sweep

pytestmark = pytest.mark.fault

CLUSTERS = {
    "gossip on one disk": Cluster("decentdp", "aa", ranks_per_node=1),
    "gossip on two disks": Cluster("decentdp", "ab", ranks_per_node=2),
    "gossip on a bucket": Cluster("decentdp", "aa", ranks_per_node=2, is_bucket=True),
    "DDP on one disk": Cluster("pytorchddp", "aa", ranks_per_node=1),
    "DDP on two disks": Cluster("pytorchddp", "ab", ranks_per_node=1),
}
STEP = 9
PERMANENT_STEP = 12  # Gossip writes no early state there.

WHOLE = f"run/checkpoint/{checkpoint_name(STEP)}"
EARLY = f"run/checkpoint/{checkpoint_name(STEP, emergency=True)}"
PERMANENT = f"run/checkpoint/{checkpoint_name(PERMANENT_STEP)}"


@pytest.fixture
def bench(tmp_path):
    with open_bench(tmp_path) as bench:
        yield bench


def prepare(bench, cluster_name, *, is_full, step=STEP):
    """Return the Sweep of a stop that follows two quick saves.

    A full disk has room for no state until the older checkpoint has given way, and that takes both pauses.
    """
    cluster = CLUSTERS[cluster_name]
    state = cluster.empty_state()
    for earlier_step in (6, 7):
        state = bench.save(cluster, state, Save(earlier_step)).state

    used_bytes = sum(len(data) for name, data in state.items() if data and name.startswith("a/"))
    quota_bytes = used_bytes + room_for(0.5) if is_full else None
    limits = Limits(quota_bytes, has_links=not cluster.is_bucket, release_s=5)
    return Sweep(bench, cluster, state, Save(step, last_step=7, has_saved_last_step=True, is_stop=True, limits=limits))


def node_dies(rank, kind, path):
    return Fault((rank, kind, path, 0), errno.EIO, Extent.NODE)


# --- One fault for each cause of delay ---


def skip_early_state_after_a_save(patch):
    finish = CheckpointSaver._finish

    def finish_and_count_as_small(self, save):
        finish(self, save)
        self._n_states_on_disk = 1

    patch.setattr(CheckpointSaver, "_finish", finish_and_count_as_small)


def nest_retries(patch):
    patch.setattr(atomic, "reading", SimpleNamespace(**vars(reading) | {"without_retries": nullcontext}))


def give_up_removing_at_once(patch):
    patch.setattr(retention, "_N_ATTEMPTS_FOR_ROOM", 1)


def share_no_pauses(patch):
    patch.setattr(CheckpointSaver, "_share_pauses", lambda self, save: None)


def retry_after_a_lasting_error(patch):
    patch.setattr(writer, "_limiting_retries", lambda save: nullcontext())


class Situation(NamedTuple):
    cluster: str
    is_full: bool
    fault: Fault | None
    pauses_s: float  # before the first complete state
    bug: Callable  # which it exposes
    violation: str = LONG_PAUSES
    step: int = STEP


SITUATIONS = {
    "the quota has filled since the last save": Situation(
        "gossip on one disk",
        is_full=True,
        fault=None,
        pauses_s=10,
        bug=skip_early_state_after_a_save,
        violation=LATE_STATE,
    ),
    "the listing of a full disk fails once": Situation(
        "gossip on one disk",
        is_full=True,
        fault=Fault((0, "list", "a/run/checkpoint", 1), errno.EIO),  # The first listing looks for failed saves.
        pauses_s=10,
        bug=give_up_removing_at_once,
        violation=LATE_STATE,
    ),
    "a disk dies during a write": Situation(
        "DDP on two disks",
        is_full=False,
        fault=node_dies(1, "fsync", f"b/{WHOLE}/.worker-00001.pt.tmp"),
        pauses_s=6.2,
        bug=nest_retries,
    ),
    "the second node has lost a full disk": Situation(
        "gossip on one disk",
        is_full=True,
        fault=node_dies(1, "stat", f"a/{PERMANENT}"),
        pauses_s=16.2,
        bug=retry_after_a_lasting_error,
        step=PERMANENT_STEP,
    ),
    "the first mount of a full bucket is dead": Situation(
        "gossip on a bucket",
        is_full=True,
        fault=node_dies(0, "stat", f"a/{EARLY}"),
        pauses_s=16.2,
        bug=share_no_pauses,
    ),
    "two mounts of a full bucket would wait in turn": Situation(
        "gossip on a bucket",
        is_full=True,
        fault=Fault((0, "create", f"a/{PERMANENT}/.index.json.tmp", 0), errno.ENOSPC),
        pauses_s=0,  # The second mount finds no room, and saves nothing.
        bug=share_no_pauses,
        step=PERMANENT_STEP,
    ),
}


def sweep_once(bench, situation):
    sweep = prepare(bench, situation.cluster, is_full=situation.is_full, step=situation.step)
    sweep.try_fault(situation.fault)
    return sweep


@pytest.mark.parametrize("situation", SITUATIONS.values(), ids=SITUATIONS)
def test_first_state_comes_in_time(bench, situation):
    sweep = sweep_once(bench, situation)
    assert sweep.violations == {}
    assert sweep.longest_pauses_s == pytest.approx(situation.pauses_s)


@pytest.mark.extended
@pytest.mark.parametrize("situation", SITUATIONS.values(), ids=SITUATIONS)
def test_sweep_finds_a_planted_delay(bench, monkeypatch, situation):
    situation.bug(monkeypatch)
    assert list(sweep_once(bench, situation).violations) == [situation.violation]


# --- A disk that comes back ---


@pytest.mark.parametrize(("error_number", "duration_s"), [(errno.EHOSTDOWN, 10), (errno.EIO, 25)])
@pytest.mark.parametrize(
    ("cluster_name", "step", "is_stop"),
    [
        ("DDP on one disk", STEP, True),
        ("gossip on one disk", PERMANENT_STEP, False),
        ("gossip on two disks", PERMANENT_STEP, True),
    ],
)
def test_save_that_nothing_replaces_outlasts_an_outage(bench, cluster_name, step, is_stop, error_number, duration_s):
    cluster = CLUSTERS[cluster_name]
    file = f"a/run/checkpoint/{checkpoint_name(step)}/.worker-00000.pt.tmp"
    outage = Fault((0, "fsync", file, 0), error_number, Extent.NODE, duration_s)

    saved = bench.save(cluster, cluster.empty_state(), Save(step, is_stop=is_stop), outage)
    assert any(operation.has_failed for operation in saved.operations if operation.key == outage.key)
    assert [outcome.error for outcome in saved.results] == [None] * cluster.world_size
    assert saved.names == [f"{disk}/{step}" for disk in sorted(set(cluster.disks))]
    if is_stop:
        assert max(operation.paused_s for operation in saved.operations) < 30  # SLURM's kill


def test_state_of_a_survivor_outlasts_an_outage(bench, monkeypatch):
    monkeypatch.setattr(CheckpointSaver, "write", lambda self, *args, may_be_killed: self.write_emergency(*args))
    cluster = Cluster("decentdp", "a", ranks_per_node=1)
    outage = node_dies(0, "fsync", f"a/{EARLY}/.worker-00000.pt.tmp")._replace(duration_s=25)

    saved = bench.save(cluster, cluster.empty_state(), Save(STEP), outage)
    assert saved.names == [f"a/{STEP}-left"]
    assert 25 < sum(saved.pauses_s) < 30


# --- Every fault ---


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "step", "is_full"),
    [
        *((cluster, STEP, True) for cluster in CLUSTERS),
        ("gossip on a bucket", PERMANENT_STEP, True),
        ("gossip on a bucket", STEP, False),
        ("DDP on two disks", STEP, False),
    ],
)
def test_no_failed_operation_delays_the_first_state(bench, cluster, step, is_full):
    sweep = prepare(bench, cluster, is_full=is_full, step=step)
    sweep.fail_everywhere()
    print(f"longest sum of pauses: {sweep.longest_pauses_s:.1f} s")
    assert sweep.violations == {}
