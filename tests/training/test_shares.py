"""Per-worker batch sizes on heterogeneous hardware. tests/multirank covers their effect on the averages."""

import re

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.run.hardware.batch_split import BatchSplit
from decent.run.hardware.load_balance import divide
from decent.run.weights.pretrained import read_model
from tests.support.checkpoints import rewind, run_in, saved_states
from tests.support.faults.speed import slow_forward
from tests.support.injection import inject
from tests.support.launcher import STILL, timeless

pytestmark = pytest.mark.extended


def slow_rank(rank, *, fast_s=0.015, factor=3):
    """Return an injection with which one of two ranks takes several times as long per sequence as the other."""
    fast = inject(slow_forward, sequence_s=fast_s).on_rank(1 - rank)
    return fast + inject(slow_forward, sequence_s=factor * fast_s).on_rank(rank)


@given(st.lists(st.floats(1e-3, 10), min_size=1, max_size=9), st.integers(0, 100))
def test_moving_a_sequence_to_another_worker_would_not_shorten_the_step(seconds, n_extra):
    shares = divide(len(seconds) + n_extra, seconds)
    assert sum(shares) == len(seconds) + n_extra
    last_s = max((n * s for n, s in zip(shares, seconds, strict=True) if n > 1), default=0)
    assert all((n + 1) * s >= last_s * (1 - 1e-9) for n, s in zip(shares, seconds, strict=True))


@given(st.lists(st.integers(1, 50), min_size=1, max_size=9), st.integers(1, 4))
def test_local_batch_sizes_are_proportional_to_the_shares(shares, factor):
    split = BatchSplit(factor * sum(shares), len(shares), tuple(shares))
    rows = [split.rows(rank) for rank in range(len(shares))]
    assert [part.stop - part.start for part in rows] == [factor * n for n in shares]
    assert split.mean_in_island(0, len(shares)) == pytest.approx(factor * sum(shares) / len(shares))


@pytest.mark.parametrize(
    "options", ["train.comm_dtype=int8", "train.backend=diloco train.outer_every=3", "train.backend=pytorchddp"]
)
def test_slow_worker_gets_a_smaller_batch_and_keeps_it_after_a_resume(launcher, tmp_path, options):
    arguments = (*options.split(), "train.shares=auto", "log.checkpoint_interval=5", "log.keep_checkpoints=9")
    uninterrupted = launcher.run(*arguments, n=2, nodes=2, first=slow_rank(1), code=0)
    (shares,) = re.findall(r"all ranks: (\d+), (\d+)", "".join(uninterrupted.log))
    assert 5 <= int(shares[0]) <= 7
    metrics = timeless(uninterrupted)
    # Resume on a single node, where no worker is slow.
    resumed = run_in(rewind(uninterrupted, tmp_path, to_step=5), launcher, *arguments, n=2)
    assert timeless(resumed) == metrics
    assert re.findall(r"all ranks: (\d+), (\d+)", "".join(resumed.log)) == [shares] * 2


def test_only_the_first_start_reports_a_slow_worker_on_another_node(launcher, tmp_path):
    runs = [run_in(tmp_path, launcher, f"train.n_steps={n}", n=2, nodes=2, first=slow_rank(1), code=0) for n in (3, 4)]
    hint = r"Rank 1 takes [2-4]\.\d times as long .* with train.shares=auto, a step would"
    assert [len(re.findall(hint, run.stderr[0])) for run in runs] == [1, 0]


@pytest.mark.parametrize(
    ("shares", "message"),
    [
        ("[3,1]", "all ranks: 3, 3, 1, 1"),
        ("[1,2,3,2]", "all ranks: 1, 2, 3, 2"),
        ("[3,1,1]", "[3,1,1] has 3 numbers, but this run needs 4 (one per worker), or 2 (one per node)"),
    ],
)
def test_shares_are_given_per_node_or_per_worker(launcher, shares, message):
    run = launcher.run(f"train.shares={shares}", "train.n_steps=3", n=4, nodes=2)
    assert message in run.stderr[0]


def report_another_cpu():
    torch.cpu.get_capabilities = lambda: {"cpu_name": "another"}


def test_shares_are_measured_again_on_other_hardware(launcher, tmp_path):
    options = ("train.shares=auto", "log.checkpoint_interval=5")
    run_in(tmp_path, launcher, *options, "train.n_steps=5", n=2, nodes=2, first=slow_rank(1), code=0)

    now_rank_0_is_slow = slow_rank(0) + inject(report_another_cpu)
    resumed = run_in(tmp_path, launcher, *options, n=2, nodes=2, first=now_rank_0_is_slow, code=0)

    before, after = (int(share) for share in re.findall(r"all ranks: (\d+), ", "".join(resumed.log)))
    assert before > 4 > after
    assert any("Resumed from" in line for line in resumed.log)


def test_every_worker_keeps_a_sequence_when_a_run_resumes_with_a_smaller_batch(launcher, tmp_path):
    very_slow = slow_rank(1, fast_s=0.011, factor=20)
    run_in(tmp_path, launcher, "train.shares=auto", "train.n_steps=3", n=2, first=very_slow, code=0)
    resumed = run_in(tmp_path, launcher, "train.shares=auto", "train.global_batch_size=4", n=2, code=0)
    assert re.findall(r"all ranks: (\d+), (\d+)", "".join(resumed.log)) == [("7", "1"), ("3", "1")]


@pytest.mark.parametrize("options", ["train.gossip_every=4", "train.backend=diloco train.outer_every=7"])
def test_evaluation_checkpoint_and_resume_all_use_the_weighted_mean(launcher, tmp_path, options):
    options = (*options.split(), "train.lr_schedule.name=constant", "log.eval_interval=12")
    run = run_in(tmp_path, launcher, *options, "train.shares=[7,1]", n=2, code=0)
    fast, slow = (state["model"] for state in saved_states(run))
    by_hand = {name: (7 * fast[name] + slow[name]) / 8 for name in fast}
    assert (fast["wte.weight"] - slow["wte.weight"]).abs().max() > 1e-2

    weights = read_model(run.dir / "checkpoint").read_weights()
    torch.testing.assert_close(weights, by_hand)
    torch.testing.assert_close(dict(torch.load(run.dir / "best_model.pth", weights_only=True)["model"]), by_hand)

    # With other shares, the workers start from the mean, although their number is the same.
    resumed = run_in(tmp_path, launcher, *options, "train.shares=[1,1]", "train.n_steps=13", *STILL, n=2, code=0)
    for state in saved_states(resumed):
        torch.testing.assert_close(dict(state["model"]), by_hand)


def test_single_worker_resumes_from_the_weighted_mean_of_all_states(launcher, tmp_path):
    run = run_in(tmp_path, launcher, "train.shares=[5,2,1]", "train.lr_schedule.name=constant", n=3, code=0)
    a, b, c = (state["model"] for state in saved_states(run))

    [resumed] = saved_states(run_in(tmp_path, launcher, "train.n_steps=13", *STILL, code=0))
    torch.testing.assert_close(dict(resumed["model"]), {name: (5 * a[name] + 2 * b[name] + c[name]) / 8 for name in a})
