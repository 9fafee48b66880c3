"""A failed save is no saved step: whatever follows it in the same run must not be the worse for it.

tests/support/crashes/pairs.py has the invariants.
"""

import errno
import math

import pytest

from decent.run.checkpoint.format import WORKER, checkpoint_name
from tests.support.crashes.pairs import FAILED_STEP, OUTAGE_S, Outages, PairSweep, Sequel
from tests.support.crashes.recorder import Extent, Fault, Limits
from tests.support.crashes.saves import Cluster, Save, open_bench, room_for

pytestmark = pytest.mark.fault

CLUSTERS = {
    "gossip on one disk": Cluster("decentdp", "aaa", ranks_per_node=1),
    "gossip on two disks": Cluster("decentdp", "ab", ranks_per_node=2),
    "gossip on a bucket": Cluster("decentdp", "aa", ranks_per_node=2, is_bucket=True),
    "DDP on one disk": Cluster("pytorchddp", "aaa", ranks_per_node=1),
    "DDP on two disks": Cluster("pytorchddp", "ab", ranks_per_node=1),
}

WHOLE = f"a/run/checkpoint/{checkpoint_name(FAILED_STEP)}"
EMERGENCY = f"a/run/checkpoint/{checkpoint_name(FAILED_STEP, emergency=True)}"

# This ends the first save, and all workers' files stay.
BEFORE_INDEX = Fault((0, "create", f"{WHOLE}/.index.json.tmp", 0), errno.EIO, Extent.NODE)


def fail_last_node(cluster_name):
    """Return an outage that ends the first save, after which the first node saves one state."""
    cluster = CLUSTERS[cluster_name]
    rank = cluster.world_size - 1
    path = f"{cluster.disk_of(rank)}{WHOLE.removeprefix('a')}/.{WORKER.format(rank)}.tmp"
    return Fault((rank, "create", path, 0), errno.EIO, Extent.NODE)


@pytest.fixture(scope="module")
def bench(tmp_path_factory):
    with open_bench(tmp_path_factory.mktemp("pairs")) as bench:
        yield bench


def prepare(bench, cluster_name, sequel, limits=None):
    """Return the PairSweep of a run that has resumed from step 6."""
    cluster = CLUSTERS[cluster_name]
    state = bench.save(cluster, cluster.empty_state(), Save(6)).state
    return PairSweep(bench, cluster, state, sequel, limits)


def name_of(sequel):
    return sequel.name.lower()


@pytest.mark.parametrize("remaining_s", [0, OUTAGE_S, math.inf])
@pytest.mark.parametrize("sequel", Sequel, ids=name_of)
@pytest.mark.parametrize("cluster", ["gossip on a bucket", "DDP on one disk"])
def test_sequel_makes_up_for_a_failed_save(bench, cluster, sequel, remaining_s):
    sweep = prepare(bench, cluster, sequel)
    sweep.judge(Outages(BEFORE_INDEX, remaining_s))
    assert sweep.violations == {}


def test_stop_completes_a_step_that_only_one_disk_holds(bench):
    sweep = prepare(bench, "gossip on two disks", Sequel.STOP_IN_EVALUATION)
    journal = sweep.judge(Outages(fail_last_node("gossip on two disks")))
    assert any(operation.path == f"{EMERGENCY}/index.json" for operation in journal.first if operation.kind == "rename")
    assert sweep.violations == {}


def test_step_that_is_whole_is_not_written_again(bench):
    assert prepare(bench, "gossip on two disks", Sequel.STOP_IN_EVALUATION).run(Outages(None)).sequel == []


def test_files_of_a_failed_save_give_way_on_a_full_disk(bench):
    """The disk has room for two checkpoints, so no later save would ever succeed beside those files."""
    sweep = prepare(bench, "gossip on one disk", Sequel.NEXT_SAVE, Limits(quota_bytes=room_for(6.5)))
    sweep.judge(Outages(BEFORE_INDEX))
    assert sweep.violations == {}


@pytest.mark.parametrize("extent", [Extent.NODE, Extent.WRITES])
def test_only_survivor_outlasts_an_outage_from_its_first_operation_on(bench, extent):
    sweep = prepare(bench, "DDP on two disks", Sequel.LOSS_LATER)
    sweep.judge(Outages(BEFORE_INDEX._replace(extent=extent), remaining_s=OUTAGE_S))
    assert sweep.violations == {}


def test_survivor_takes_over_from_one_whose_mount_has_died(bench):
    sweep = prepare(bench, "DDP on one disk", Sequel.LOSS_IN_EVALUATION)
    dead_mount = Fault((0, "fsync", f"{EMERGENCY}/.worker-00000.pt.tmp", 0), errno.EIO, Extent.NODE)
    sweep.judge(Outages(BEFORE_INDEX, second=dead_mount))
    assert sweep.violations == {}


def test_survivor_replaces_what_the_failed_save_has_left_of_an_emergency_checkpoint(bench):
    sweep = prepare(bench, "gossip on one disk", Sequel.LOSS_IN_EVALUATION, Limits(read_only_ranks=(2,)))
    sweep.judge(Outages(Fault((0, "fsync", f"{EMERGENCY}/.worker-00000.pt.tmp", 0), errno.EIO, Extent.WRITES)))
    assert sweep.violations == {}


# --- Every outage ---


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("sequel", Sequel, ids=name_of)
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_outage_may_begin_at_any_operation_of_either_save(bench, cluster, sequel):
    sweep = prepare(bench, cluster, sequel)
    sweep.fail_first_everywhere()
    sweep.fail_sequel_everywhere(BEFORE_INDEX)
    if sequel.step == FAILED_STEP:
        sweep.fail_sequel_everywhere(fail_last_node(cluster))

    print(f"{sweep.n_pairs} pairs; longest sum of pauses: {sweep.longest_pauses_s:.1f} s")
    assert sweep.violations == {}
