"""An optimizer whose state differs between DDP's ranks, on torch's NCCL backend."""

import time

import pytest

from decent import AllReduceDP
from decent.run.step_scale import StepScale
from tests.null_gpu.cluster.launches import DDP, TIMEOUT_S, launch
from tests.support.checkpoints import assert_equal, saved_states
from tests.support.faults.processes import CRASH
from tests.support.front_files import register
from tests.support.injection import NOTHING, inject, replacing
from tests.support.user_edits import edit_program

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(3 * TIMEOUT_S)]


def pause_before_updates():
    """Let the other rank finish its all-reduce of the gradients."""

    @replacing(AllReduceDP, "mix")
    def mix(original, model):
        original(model)
        time.sleep(1)


def test_sharded_optimizer_resumes_exactly_after_a_lost_worker(cluster_launcher, tmp_path):
    program = edit_program(tmp_path / "copy", *register("mine.Sharded"))

    def train(place, fault=NOTHING, codes=None):
        options = program | {"first": program["first"] + fault, "codes": codes}
        keys = ("train.optim.name=mine", "log.checkpoint_interval=3", "train.n_steps=7")
        return launch(cluster_launcher, place, DDP, *keys, n=2, nodes=2, gpus=1, **options).run

    whole = train(tmp_path / "whole")

    # The survivor's update then waits for a broadcast forever, and the survivor must exit all the same.
    crash = inject(pause_before_updates) + CRASH.at_call(5, StepScale, "applied_to")
    lost = train(tmp_path / "lost", crash.on_rank(1), codes=[1, 137])
    assert "update has not finished" in lost.stderr[0]

    resumed = train(tmp_path / "lost")
    assert "step-000000003: step 3" in resumed.stderr[0]
    assert "rank_parts" in saved_states(resumed)[1]
    assert_equal(saved_states(resumed), saved_states(whole))
