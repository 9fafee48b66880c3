"""decent/run/reporting/outliers.py: which workers stand out, and that sound ones do not."""

import math
from types import SimpleNamespace

import numpy as np
import pytest
from loguru import logger

from decent.run.reporting.divergence import LossWatch
from decent.run.reporting.outliers import OutlierWatch, Summary, find_high_losses, find_slow_ranks

NAN = math.nan


@pytest.mark.parametrize(
    ("losses", "error", "expected"),
    [
        pytest.param([3.0, 3.01, 2.99, 3.5], 0.01, [3], id="one of four"),
        pytest.param([3.5, 3.0], 0.01, [0], id="one of two"),
        pytest.param([3.0, 3.0, 3.0, 3.0, 4.0, 4.1, 5.0, 4.0], 0.01, [4, 5, 6, 7], id="one of two nodes"),
        pytest.param([3.0, 3.0, 3.0, 3.1], 0.001, [], id="a small excess"),
        pytest.param([3.0, 3.0, 3.0, 3.5], 0.1, [], id="noisy batches"),
        pytest.param([9.0, 9.4, 9.8, 11.0], 0.01, [], id="an unstable run"),
        pytest.param([3.0, 0.0, 3.0], 0.01, [], id="a low loss"),
        pytest.param([3.0, NAN, 3.0, 9.0], 0.01, [], id="a worker with other data"),
        pytest.param([3.0, 9.0], NAN, [], id="unknown noise"),
    ],
)
def test_only_a_loss_far_above_the_others_stands_out(losses, error, expected):
    assert list(find_high_losses([Summary(loss, error, NAN) for loss in losses])) == expected


@pytest.mark.parametrize(
    ("waits", "nodes", "expected"),
    [
        pytest.param([0.5, 0.5, 0.5, 0.02], "aabb", [3], id="a worker"),
        pytest.param([0.02, 0.03, 0.5, 0.5], "aabb", [0, 1], id="a node"),
        pytest.param([0.5, 0.02], "ab", [1], id="one of two"),
        pytest.param([0.5, 0.02], "aa", [], id="on the only node"),
        pytest.param([0.7, 0.75, 0.8, 0.7], "aabb", [], id="a slow network"),
        pytest.param([0.02, 0.03, 0.5], "abc", [], id="a fast node"),
        pytest.param([0.5, NAN, 0.0], "abc", [], id="an unknown wait"),
    ],
)
def test_ranks_are_slow_only_if_all_other_nodes_wait_for_them(waits, nodes, expected):
    assert find_slow_ranks(waits, nodes) == expected


def follow(losses, *, eval_interval, waits=None, first_step=0):
    """Return what rank 0 logs about workers with these losses and waits, each of shape (workers, steps)."""
    waits = np.zeros_like(losses) if waits is None else waits
    names = [f"node{rank}" for rank in range(len(losses))]
    alarms = [SimpleNamespace(watch=LossWatch()) for _ in names]
    watches = [OutlierWatch(names, alarm, first_step=first_step, has_common_data=True) for alarm in alarms]

    lines = []
    sink = logger.add(
        lambda line: lines.append(line.record["message"]), filter=lambda line: line["extra"].get("is_shown")
    )
    for step in range(eval_interval, losses.shape[1] + 1, eval_interval):
        steps = slice(step - eval_interval, step)
        for rank, watch in enumerate(watches):
            alarms[rank].watch.losses = losses[rank, :step][-50:].tolist()
            means = {"loss": losses[rank, steps].mean(), "network_wait_fraction": waits[rank, steps].mean()}
            watch.add({"step": step, "data_wait_ms": 0.1, **means}, eval_interval)

        summaries = [watch.summarize() for watch in watches]
        for watch in watches if all(summaries) else ():
            with logger.contextualize(is_shown=watch is watches[0]):
                watch.compare(summaries)
    logger.remove(sink)
    return lines


def sound_losses(n_workers, *, noise=0.1, n_steps=200):
    curve = 3 + 7.8 / np.sqrt(1 + np.arange(n_steps) / 10)
    return curve + noise * np.random.default_rng(0).normal(size=(n_workers, n_steps))


@pytest.mark.parametrize("eval_interval", [1, 20, 200])
@pytest.mark.parametrize("n_workers", [2, 16])
@pytest.mark.parametrize("noise", [0.01, 1.0])
def test_noise_and_a_hard_batch_raise_no_warning(n_workers, noise, eval_interval):
    losses = sound_losses(n_workers, noise=noise, n_steps=600)
    losses[1, 399] += 8
    assert follow(losses, eval_interval=eval_interval) == []


@pytest.mark.parametrize(("eval_interval", "period"), [(1, "101 to 120"), (50, "101 to 150")])
def test_faulty_and_slow_workers_are_named_once_each(eval_interval, period):
    losses = sound_losses(4)
    losses[2, 100:] += 1
    waits = np.full_like(losses, 0.4)
    waits[1, 100:] = 0.01

    faulty, slow = follow(losses, waits=waits, eval_interval=eval_interval)
    assert faulty.startswith("Rank 2 on node2 had a training loss of 6.")
    assert f"in steps {period}, and the other workers about 5." in faulty
    assert f"rank 1 on node1: in steps {period}, the network wait was 1% there, and at least 40% on" in slow


def test_node_is_not_named_for_the_steps_of_its_predecessor_or_for_compiling():
    losses = sound_losses(4)
    losses[2, :70] += 3
    waits = np.full_like(losses, 0.4)
    waits[1, :150] = 0.01

    assert follow(losses, eval_interval=50, first_step=70) == []
    assert follow(sound_losses(4), waits=waits, eval_interval=50, first_step=100) == []
