"""train.profile: the trace, and that no traced collective outlives the profiler, which could crash the worker."""

import json
import re
import sys
import time

import pytest
import torch
import torch.distributed as dist

from decent import DecentDP
from decent.ranks.signals import StopRequest
from tests.support.faults.processes import CRASH
from tests.support.friends import Friends
from tests.support.injection import current_rank, inject, replacing

pytestmark = pytest.mark.extended


def test_profile_traces_the_phases_of_a_step(launcher):
    run = launcher.run("train.profile=2", n=2, code=0)
    [line] = [line for line in run.log if "Host time per step: " in line]
    for rank in (0, 1):
        events = json.loads((run.dir / f"trace-0000{rank}.json").read_text())["traceEvents"]
        names = [event["name"].partition("#")[0] for event in events]
        for label in ("data", "gossip.mix", "Optimizer.step", "gossip.exchange"):
            assert names.count(label) == 2
            assert re.search(rf"{label} \d+\.\d%", line)


def report_unfinished_work(late_step):
    """Delay rank 0 in one step, and print how many traced collectives are unfinished when the profiler stops."""
    traced = []

    def watch(collective):
        def watched(*args, **options):
            work = collective(*args, **options)
            if work is not None and torch.autograd._profiler_enabled():
                traced.append(work)
            return work

        return watched

    @replacing(torch.autograd.profiler, "_disable_profiler")
    def disable_profiler(original):
        assert traced
        print(f"unfinished: {sum(not work.is_completed() for work in traced)}", file=sys.stderr)
        return original()

    @replacing(StopRequest, "agreed")
    def agreed(original, stop, step):
        if step == late_step and current_rank() == 0:
            time.sleep(0.5)
        return original(stop, step)

    dist.all_reduce = watch(dist.all_reduce)
    dist.all_gather = watch(dist.all_gather)
    dist.all_to_all_single = watch(dist.all_to_all_single)


def count_unfinished(run):
    return [int(count) for stderr in run.stderr for count in re.findall(r"unfinished: (\d+)", stderr)]


@pytest.mark.parametrize(
    "overrides",
    [
        "train.fragments=auto",
        "train.backend=pytorchddp",
        "train.backend=diloco train.outer_every=4",
        "train.backend=diloco train.streaming=true",
        "train.profile=100 train.n_steps=11",  # The run ends in the trace.
    ],
)
def test_profiler_stops_with_nothing_in_flight(launcher, overrides):
    run = launcher.run("train.profile=2", *overrides.split(), n=2, first=inject(report_unfinished_work, 11), code=0)
    assert count_unfinished(run) == [0, 0]


def test_profiler_stops_with_nothing_in_flight_under_join(launcher, tmp_path):
    friends = Friends(launcher, tmp_path, "train.profile=2")
    friends.train("ab", until=14, first=inject(report_unfinished_work, 11))
    assert count_unfinished(friends.run) == [0, 0]


@pytest.mark.fault
def test_survivor_saves_without_stopping_the_profiler(launcher):
    """Its collectives with the lost rank cannot be waited for."""
    crash = CRASH.at_call(12, DecentDP, "mix").on_rank(1)
    probe = inject(report_unfinished_work, 0).may_not_strike()
    run = launcher.run("train.profile=9", "train.n_steps=20", n=2, first=probe + crash)
    assert run.codes == [1, 137]
    assert count_unfinished(run) == []
    assert list(run.dir.glob("checkpoint/*-left"))


def test_loop_may_exit_during_the_trace(launcher):
    run = launcher.run("train.profile=9", first=inject(sys.exit, 0).at_call(12, DecentDP, "mix"), code=0)
    assert (run.dir / "trace-00000.json").exists()
