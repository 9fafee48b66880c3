"""A program ends its run early: with loop.stop() on any rank, or with `break` or sys.exit() on all."""

import signal
from unittest.mock import Mock

import pytest
import torch

from decent.join.attempt import Attempt, Ending
from decent.ranks.launch import Notes
from decent.ranks.signals import StopRequest
from decent.run import outcome
from tests.support.checkpoints import SAVING, assert_equal, names_saved, run_in, saved_states
from tests.support.friends import Friends
from tests.support.injection import inject, replacing
from tests.support.launcher import timeless
from tests.support.user_edits import after_backward, before_step, edit_program, insert_before

pytestmark = pytest.mark.extended

DDP = "train.backend=pytorchddp"
GOSSIP = "train.backend=decentdp"
at_top = insert_before("            if loop.checkpoint_is_due:")


def on_both_backends(name, *values, quick=(DDP, GOSSIP)):
    """Yield a test's case for each backend. It is slow unless that backend is among the `quick` ones."""
    for backend in (DDP, GOSSIP):
        marks = () if backend in quick else pytest.mark.slow
        yield pytest.param(backend, *values, id=f"{name}-{backend}", marks=marks)


def stop_at(step):
    return before_step(f"if world.rank == 1 and loop.step == {step}: loop.stop()")


def assert_continues_like_an_undisturbed_run(launcher, place, *keys, **options):
    whole = launcher.compare_with(*SAVING, *keys, n=2)
    resumed = run_in(place, launcher, *SAVING, *keys, n=2, code=0, **options)
    assert timeless(resumed) == timeless(whole)
    assert_equal([state.get("model") for state in saved_states(resumed)], [x.get("model") for x in saved_states(whole)])


def forbid_repeating_the_trial():
    outcome.end_interrupted_trial = Mock(side_effect=AssertionError("a sweep would repeat this trial"))


@pytest.mark.parametrize(
    ("backend", "eval_interval"),
    [*on_both_backends("100", 100, quick=[DDP]), *on_both_backends("1", 1, quick=[GOSSIP])],
)
def test_one_rank_stops_all_and_the_same_command_continues(launcher, tmp_path, backend, eval_interval):
    options = edit_program(tmp_path / "fork", stop_at(2))
    keys = (backend, f"log.eval_interval={eval_interval}")
    first = options["first"] + inject(forbid_repeating_the_trial)
    env = {"DECENT_FINISHED_MARKER": str(tmp_path / "finished")}
    place = tmp_path / "log"

    run = run_in(place, launcher, *SAVING, *keys, n=2, code=0, env=env, **options | {"first": first})
    last_step = int(names_saved(place)[-1])
    assert 3 <= last_step <= 3 + StopRequest.LAG
    assert f"stopped the run after step {last_step}" in run.stderr[0]
    assert not (tmp_path / "finished").exists(), "the next job of a chain still needs the copy of the code"
    assert_continues_like_an_undisturbed_run(launcher, place, *keys, **options)


def test_stop_in_the_last_steps_lets_the_run_finish(launcher, tmp_path):
    run = launcher.run(*SAVING, n=2, code=0, **edit_program(tmp_path / "fork", stop_at(11)))
    assert timeless(run) == timeless(launcher.compare_with(*SAVING, n=2))
    assert "The run has finished" in run.stderr[0]


BREAK_AT_9 = before_step("if loop.step == 9: break")
EXIT_AT_9 = before_step("if loop.step == 9: sys.exit()")


@pytest.mark.parametrize(
    ("leaving", "number", "code"),
    [
        pytest.param(stop_at(2), signal.SIGTERM, 143, id="stop-SIGTERM"),
        pytest.param(BREAK_AT_9, signal.SIGTERM, 143, id="break-SIGTERM"),
        pytest.param(EXIT_AT_9, signal.SIGTERM, 143, id="exit-SIGTERM"),
        pytest.param(stop_at(2), signal.SIGUSR1, 0, id="stop-SIGUSR1"),
        pytest.param(BREAK_AT_9, signal.SIGUSR1, 0, id="break-SIGUSR1", marks=pytest.mark.slow),
        pytest.param(EXIT_AT_9, signal.SIGUSR1, 0, id="exit-SIGUSR1", marks=pytest.mark.slow),
    ],
)
def test_signal_in_the_same_steps_keeps_its_effect(launcher, tmp_path, leaving, number, code):
    """It arrives too late for the ranks to agree on it during the steps."""
    is_leaving = "loop.is_over or loop.step == 9"
    send = at_top(f"if world.rank == 1 and ({is_leaving}): __import__('signal').raise_signal({int(number)})")
    options = edit_program(tmp_path / "fork", leaving, send)
    run = launcher.run("log.eval_interval=100", n=2, code=code, **options)
    assert "Stopping on request" in run.stderr[0]


@pytest.mark.linux
@pytest.mark.parametrize("leaving", [stop_at(1), before_step("if loop.step == 6: break")], ids=["stop", "break"])
def test_no_machine_restarts_its_workers_under_join(launcher, tmp_path, leaving):
    friends = Friends(launcher, tmp_path, "model.n_embd=16")
    friends.train("ab", until=12, **edit_program(tmp_path / "fork", leaving))

    for machine in "ab":
        assert int(names_saved(tmp_path / machine)[-1]) <= 6
        assert Attempt(Notes(tmp_path / machine / "notes")).outcome.ending is Ending.FINISHED


LATE_BREAK = before_step("if loop.step == 7: __import__('time').sleep(world.rank); world.barrier(); break")


@pytest.mark.parametrize(
    ("backend", "leaving", "saved"),
    [
        *on_both_backends("break", before_step("if loop.step == 7: break"), ["5", "7"], quick=[DDP]),
        *on_both_backends("return before the save", at_top("if loop.step == 5: return 0"), ["5"], quick=[DDP]),
        *on_both_backends("finish", before_step("if loop.step == 7: return loop.finish()"), ["5", "7"], quick=[GOSSIP]),
        *on_both_backends("one rank is late", LATE_BREAK, ["5", "7"], quick=[GOSSIP]),
        *on_both_backends("exit", before_step("if loop.step == 7: sys.exit()"), ["5", "7"], quick=[DDP]),
        *on_both_backends("exit before the save", at_top("if loop.step == 5: sys.exit(0)"), ["5"], quick=[GOSSIP]),
    ],
)
def test_leaving_between_two_steps_saves_the_last(launcher, tmp_path, backend, leaving, saved):
    place = tmp_path / "log"
    run = run_in(place, launcher, *SAVING, backend, n=2, code=0, **edit_program(tmp_path / "fork", leaving))
    assert names_saved(place) == saved
    assert "patience" not in run.stderr[0]
    assert_continues_like_an_undisturbed_run(launcher, place, backend)


def test_loop_that_fetches_its_batch_ahead_still_finishes(launcher, tmp_path):
    """As in nanoGPT, the next batch is there before the evaluation and the end."""
    fetch = "batch = next(iter(loop.next_batch, None), None)"
    options = edit_program(tmp_path / "fork", ("train.py", "x, y = loop.next_batch()", "x, y = batch"), at_top(fetch))
    run = launcher.run(*SAVING, n=2, code=0, **options)
    assert timeless(run) == timeless(launcher.compare_with(*SAVING, n=2))
    assert "The run has finished" in run.stderr[0]


def fill_the_disk():
    @replacing(torch, "save")
    def save(_original, *_args, **_options):
        raise OSError("no space left")


@pytest.mark.parametrize("leave", ["break", "sys.exit()"])
def test_leaving_fails_if_the_step_cannot_be_saved(launcher, tmp_path, leave):
    options = edit_program(tmp_path / "fork", before_step(f"if loop.step == 3: {leave}"))
    run = launcher.run(code=1, **options | {"first": options["first"] + inject(fill_the_disk)})
    assert "The last step was not saved" in run.stderr[0]


@pytest.mark.parametrize("backend", [DDP, GOSSIP])
def test_leaving_inside_a_step_saves_nothing_and_names_the_newest_step(launcher, tmp_path, backend):
    place = tmp_path / "log"
    options = edit_program(tmp_path / "fork", after_backward("if loop.step == 7: break"))
    run = run_in(place, launcher, *SAVING, backend, n=2, code=0, **options)
    assert names_saved(place) == ["5"]
    assert "the newest saved step is 5" in run.stderr[0]


def leave_alone(statement):
    return before_step(f"if world.rank == 0 and loop.step == 7: {statement}")


@pytest.mark.parametrize(
    ("backend", "edits"),
    [
        *on_both_backends("the other trains", [leave_alone("break")]),
        *on_both_backends("exit", [leave_alone("sys.exit()")], quick=[GOSSIP]),
        *on_both_backends("finish", [leave_alone("return loop.finish()")], quick=[DDP]),
        *on_both_backends("the other saves", [at_top("if world.rank == 0 and loop.step == 10: break")]),
        *on_both_backends(
            "the other is in its own collective", [leave_alone("break"), before_step("world.barrier()")], quick=[GOSSIP]
        ),
    ],
)
def test_rank_that_leaves_alone_saves_no_whole_checkpoint_and_nobody_waits(launcher, tmp_path, backend, edits):
    """The launcher kills a rank that waits for train.timeout_s, which is ten minutes."""
    place = tmp_path / "log"
    run = run_in(place, launcher, *SAVING, backend, n=2, **edit_program(tmp_path / "fork", *edits))
    assert run.codes == [0, 1]
    assert "not on all ranks, so the newest saved step is 5" in run.stderr[0]
    assert [name for name in names_saved(place) if "left" not in name] == ["5"]


@pytest.mark.parametrize(("argument", "code", "saved"), [("", 0, ["5", "7"]), ("3", 3, ["5"])])
def test_exit_ends_the_program_and_saves_only_on_success(launcher, tmp_path, argument, code, saved):
    after_loop = ("train.py", "def forward_and_backward(", "    print('went on')\n\n\ndef forward_and_backward(")
    options = edit_program(tmp_path / "fork", before_step(f"if loop.step == 7: sys.exit({argument})"), after_loop)
    run = run_in(tmp_path / "log", launcher, *SAVING, code=code, **options)
    assert (run.stdout, names_saved(tmp_path / "log")) == ([""], saved)


def test_exit_inside_an_evaluation_saves_no_model_that_it_may_have_changed(launcher, tmp_path):
    options = edit_program(tmp_path / "fork", insert_before("        model.train()")("if done == 7: sys.exit()"))
    run = run_in(tmp_path / "log", launcher, *SAVING, "log.eval_interval=7", n=2, code=0, **options)
    assert names_saved(tmp_path / "log") == ["5"]
    assert "inside the evaluation after step 7, so the newest saved step is 5" in run.stderr[0]


@pytest.mark.parametrize(
    ("backend", "leave"),
    [*on_both_backends("break", "break", quick=[DDP]), *on_both_backends("exit", "sys.exit()", quick=[GOSSIP])],
)
def test_worker_that_dies_while_the_others_leave_is_lost_like_any_other(launcher, tmp_path, backend, leave):
    wait_for_the_others = "while len(job.liveness.noticeboard.read().latest) < 2: __import__('time').sleep(0.01)"
    edits = [
        before_step(f"if loop.step == 7 and world.rank < 2: {leave}"),
        before_step(f"if loop.step == 7:\n                {wait_for_the_others}"),
        before_step("if loop.step == 7: __import__('os')._exit(137)"),
    ]
    keys = (*SAVING, backend, "train.global_batch_size=6")
    run = run_in(tmp_path / "log", launcher, *keys, n=3, **edit_program(tmp_path / "fork", *edits))
    assert run.codes == [1, 1, 137]
    assert "lost rank 2" in run.stderr[0]
    assert names_saved(tmp_path / "log") == ["5", "7-left"]
