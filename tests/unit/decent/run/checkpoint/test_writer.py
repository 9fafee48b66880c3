"""CheckpointSaver on disks that refuse a node, free room late, or fail at a chosen place. Threads play the ranks."""

import errno

import pytest

from config import Config
from decent.errors import SetupError
from decent.run.checkpoint.space import Sizes
from decent.run.checkpoint.writer import CheckpointSaver
from tests.support.crashes.ranks import run_ranks
from tests.support.crashes.recorder import Extent, Fault, Limits
from tests.support.crashes.saves import ENDED, Cluster, Save, open_bench, room_for
from tests.support.faults.reads import failing_reads

pytestmark = pytest.mark.fault

GOSSIP = Cluster("decentdp", "aa", ranks_per_node=2)
DDP = Cluster("pytorchddp", "aa", ranks_per_node=2)


@pytest.fixture
def bench(tmp_path):
    with open_bench(tmp_path) as bench:
        yield bench


def save_steps(bench, cluster, *steps):
    """Return the disks after these saves."""
    state = cluster.empty_state()
    for step in steps:
        state = bench.save(cluster, state, Save(step)).state
    return state


@pytest.mark.parametrize("cluster", [GOSSIP, DDP], ids=["gossip", "DDP"])
@pytest.mark.parametrize(
    ("read_only_ranks", "expected"),
    [((2, 3), ["a/6", "a/10-left"]), ((0, 1), ["a/6"])],
    ids=["second node", "first node"],
)
def test_first_node_saves_its_state_if_another_cannot_write(bench, cluster, read_only_ranks, expected):
    save = Save(10, last_step=6, limits=Limits(read_only_ranks=read_only_ranks))
    saved = bench.save(cluster, save_steps(bench, cluster, 6), save)

    assert saved.names == expected
    assert {outcome.is_saved_here for outcome in saved.results} == {"a/10-left" in expected}
    assert all(f"rank {read_only_ranks[0]} " in outcome.error for outcome in saved.results)


def test_earlier_emergency_checkpoint_of_the_step_counts_as_saved(bench):
    first = bench.save(DDP, save_steps(bench, DDP, 6), Save(10, last_step=6, limits=Limits(read_only_ranks=(2, 3))))
    again = bench.save(DDP, first.state, Save(10, last_step=6, limits=Limits(read_only_ranks=(0, 1))))

    assert again.names == ["a/6", "a/10-left"]
    assert all(outcome.error and outcome.is_saved_here for outcome in again.results)


@pytest.mark.parametrize(
    ("cluster", "n_states", "release_s", "pauses_s", "expected"),
    [
        pytest.param(DDP, 2.5, 0, [], ["a/10"], id="at once"),
        pytest.param(DDP, 2.5, 2, [2], ["a/10"], id="after 2 s"),
        pytest.param(DDP, 2.5, 5, [2, 8], ["a/10"], id="after 5 s"),
        pytest.param(DDP, 2.5, 11, [2, 8], ["a/7"], id="too late"),
        pytest.param(GOSSIP, 8.5, 5, [2, 8], ["a/10"], id="gossip"),
        pytest.param(GOSSIP, 8.5, 11, [2, 8], ["a/7"], id="the emergency checkpoint does not wait again"),
    ],
)
def test_save_waits_for_the_room_of_an_older_checkpoint(bench, cluster, n_states, release_s, pauses_s, expected):
    save = Save(10, last_step=7, limits=Limits(room_for(n_states), release_s=release_s))
    saved = bench.save(cluster, save_steps(bench, cluster, 6, 7), save)
    assert (saved.pauses_s, saved.names) == (pauses_s, expected)


@pytest.mark.parametrize(
    ("n_states", "release_s", "pauses_s", "expected"),
    [
        pytest.param(2.5, 0, [], ["a/10-left"], id="it finds room"),
        pytest.param(2.5, 2, [2], ["a/10-left"], id="it finds the disk full"),
        pytest.param(0.5, 2, [], [], id="nothing was removed"),
    ],
)
def test_emergency_checkpoint_waits_only_for_room_that_it_lacks(bench, n_states, release_s, pauses_s, expected):
    save = Save(10, limits=Limits(room_for(n_states), release_s=release_s))
    saved = bench.save(GOSSIP, GOSSIP.empty_state(), save)
    assert (saved.pauses_s, saved.names) == (pauses_s, expected)


def test_whole_checkpoint_waits_for_the_room_of_a_replaced_emergency_checkpoint(bench):
    state = bench.save(GOSSIP, GOSSIP.empty_state(), Save(2, limits=Limits(room_for(1.5)))).state
    saved = bench.save(GOSSIP, state, Save(10, last_step=2, limits=Limits(room_for(4.5), release_s=2)))
    assert (saved.pauses_s, saved.names) == ([2, 8], ["a/10"])


def test_file_moves_only_once_all_disks_have_their_index(bench):
    cluster = Cluster("decentdp", "ab", ranks_per_node=2)
    save = Save(9, is_stop=True, limits=Limits(room_for(2.5), has_links=False))
    no_index = Fault((2, "create", "b/run/checkpoint/step-000000009/.index.json.tmp", 0), errno.EIO, Extent.WRITES)
    saved = bench.save(cluster, cluster.empty_state(), save, no_index)

    assert saved.names == ["a/9-left", "b/9-left"]
    renamed = [operation.source for operation in saved.operations if operation.kind == "rename"]
    assert all(source.endswith(".tmp") for source in renamed)


def test_no_rank_ends_its_save_before_the_writer_has_left_the_disk(bench):
    saved = bench.save(GOSSIP, save_steps(bench, GOSSIP, 6), Save(10, last_step=6, is_reversed=True))
    assert saved.names == ["a/10"]
    assert [operation.path for operation in saved.operations[-4:]] == [ENDED] * 4


def test_directory_that_cannot_be_listed_ends_the_start_on_all_ranks(tmp_path):
    def open_saver(rank):
        CheckpointSaver(tmp_path, GOSSIP.world_of(rank), Config()).open(0, Sizes(0, 0), starts_from_whole=False)

    with failing_reads(lambda operation, path: operation == "list"):
        errors = run_ranks(open_saver, range(GOSSIP.world_size))
    assert all(isinstance(error, SetupError) and str(tmp_path) in str(error) for error in errors)
