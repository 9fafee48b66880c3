"""On several nodes, the log names the one whose worker dies, hangs, fails, computes garbage or is slow."""

import pytest

from decent import AllReduceDP, DecentDP, World
from decent.run.hardware import load_balance
from tests.support.faults.losses import spoil_gradients
from tests.support.faults.peers import hang_at_call, name_nodes
from tests.support.faults.processes import CRASH, raise_error
from tests.support.injection import current_rank, inject, replacing

NAMES = inject(name_nodes)
BUG = inject(raise_error, RuntimeError("CUDA error"))
RARE_EVALUATIONS = ("train.n_steps=40", "log.eval_interval=40")
extended = pytest.mark.extended


# --- Failures ---


@pytest.mark.parametrize(
    ("fault", "nodes", "ending"),
    [
        (CRASH.on_rank(1), 2, ": lost rank 1 (process died) on node1"),
        pytest.param(CRASH.on_rank(1), 1, ": lost rank 1 (process died)", marks=extended),
        pytest.param(BUG.on_rank(1), 2, ": rank 1 failed on node1: CUDA error", marks=extended),
        pytest.param(BUG.on_rank(0), 2, "ERROR] rank 0 on node0: CUDA error", marks=extended),
        pytest.param(BUG.on_rank(0), 1, "ERROR] CUDA error", marks=extended),
    ],
)
def test_last_line_names_the_node_of_a_failed_rank_if_there_are_several(launcher, fault, nodes, ending):
    run = launcher.run(n=2, nodes=nodes, first=NAMES + fault.at_call(3, DecentDP, "mix"))
    assert run.log[-1].endswith(ending)


@extended
def test_last_line_names_the_node_of_a_hanging_rank(launcher):
    hang = hang_at_call(3, AllReduceDP, "mix", rank=1)
    run = launcher.run("train.backend=pytorchddp", "train.timeout_s=3", n=2, nodes=2, first=NAMES + hang)
    assert run.log[-1].endswith("timed out waiting for rank 1 on node1")


@extended
def test_rank_that_dies_before_the_run_is_open_has_a_node_too(launcher):
    crash = CRASH.at_call(1, World, "require_equal").on_rank(1)
    run = launcher.run(n=2, nodes=2, first=NAMES + crash)
    assert run.stderr[0].endswith("lost rank 1 (process died) on node1\n")


def time_rank_1_as_slow():
    @replacing(load_balance, "_time_pass")
    def time_pass(*_):
        return 3.0 if current_rank() == 1 else 1.0


@extended
def test_rank_that_is_slow_from_the_start_is_named_with_its_node(launcher):
    run = launcher.run("train.n_steps=3", n=2, nodes=2, first=NAMES + inject(time_rank_1_as_slow), code=0)
    assert "Rank 1 on node1 takes 3.0 times as long" in run.stderr[0]


# --- The first NaN ---


@pytest.mark.parametrize(
    ("keys", "step", "beginning"),
    [
        ((), 12, "starting with rank 3 on node1 in step 13, "),
        pytest.param((), 19, "starting with rank 3 on node1 in step 20, ", marks=extended, id="before it spreads"),
        pytest.param(("log.eval_interval=15",), 14, "starting with rank 3 on node1 in step 15, ", marks=extended),
        pytest.param(("train.island_size=2",), 12, "starting with ranks 2, 3 on node1 in step 13, ", marks=extended),
        pytest.param(("train.backend=pytorchddp",), 12, "", marks=extended),
    ],
)
def test_nan_in_a_gradient_is_traced_as_far_as_the_losses_prove(launcher, keys, step, beginning):
    nan = inject(spoil_gradients, steps=[step]).on_rank(3)
    run = launcher.run(*RARE_EVALUATIONS, *keys, n=4, nodes=2, first=NAMES + nan, code=1)

    assert f"ERROR] {beginning}the loss is nan at step " in run.log[-1]
    assert "node0" not in run.log[-1]


@extended
def test_rank_0_names_itself_although_no_other_rank_reaches_a_check_with_a_nan(launcher):
    nan = inject(spoil_gradients, steps=[19]).on_rank(0)
    run = launcher.run(*RARE_EVALUATIONS, n=2, nodes=2, first=NAMES + nan, code=1)
    assert "ERROR] starting with rank 0 on node0 in step 20, the loss is nan" in run.log[-1]
