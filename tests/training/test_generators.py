"""A start either continues the draws of the global generators, or makes new ones. It never repeats earlier draws."""

import json
import shutil

import pytest

from decent import AllReduceDP
from decent.run.checkpoint.storage import read_index
from tests.support.checkpoints import SAVING, names_saved, rewind, run_in
from tests.support.faults.processes import CRASH
from tests.support.friends import Friends
from tests.support.samples import FILES, write_sample_corpus
from tests.support.user_edits import before_loading, before_step, edit_program

pytestmark = pytest.mark.extended

DDP = "train.backend=pytorchddp"

# NumPy draws alike on all ranks, and the two others do not.
DRAWING = [
    before_loading("import random, numpy as np; random.seed(world.rank), np.random.seed(0)"),
    before_step("print([np.random.rand(), random.random(), torch.randint(2**50, ()).item()], flush=True)"),
]


@pytest.fixture
def options(tmp_path):
    return edit_program(tmp_path / "fork", *DRAWING)


def draws(run):
    """Return the draws by rank, step and generator."""
    return [[json.loads(line) for line in stdout.splitlines()] for stdout in run.stdout]


def assert_new_draws(later, *earlier_runs):
    seen = {value for run in earlier_runs for steps in draws(run) for step in steps for value in step}
    first, second, *_ = draws(later)
    assert first

    for (alike, *own), (other_alike, *others) in zip(first, second, strict=True):
        assert seen.isdisjoint([alike, *own, *others])
        assert alike == other_alike
        assert set(own).isdisjoint(others)


def test_only_a_branch_with_the_same_seed_continues_the_draws(launcher, options):
    source = launcher.run(*SAVING, n=2, code=0, **options)

    def branch(*keys):
        return launcher.run(f"checkpoint={source.dir}/checkpoint/step-000000005", *keys, n=2, code=0, **options)

    assert draws(branch()) == [steps[5:] for steps in draws(source)]
    other = branch("train.seed=7")
    assert_new_draws(other, source)
    assert_new_draws(branch("train.seed=8"), source, other)


def test_other_workers_draw_anew_and_then_resume_exactly(launcher, tmp_path, options):
    first = run_in(tmp_path / "log", launcher, *SAVING, "train.n_steps=3", code=0, **options)
    second = run_in(tmp_path / "log", launcher, *SAVING, n=2, code=0, **options)
    assert_new_draws(second, first)

    resumed = run_in(rewind(second, tmp_path / "again", to_step=10), launcher, *SAVING, n=2, code=0, **options)
    assert draws(resumed) == [steps[-2:] for steps in draws(second)]


def test_resume_from_an_emergency_checkpoint_draws_anew(launcher, tmp_path, options):
    crashing = options | {"first": options["first"] + CRASH.at_call(8, AllReduceDP, "mix").on_rank(1)}
    lost = run_in(tmp_path / "log", launcher, *SAVING, DDP, n=2, **crashing)
    assert names_saved(tmp_path / "log")[-1].endswith("-left")
    assert draws(lost)[0]

    assert_new_draws(run_in(tmp_path / "log", launcher, *SAVING, DDP, n=2, code=0, **options), lost)


@pytest.mark.linux
def test_join_continues_the_draws_with_the_same_members_and_draws_anew_with_others(launcher, tmp_path, options):
    def train(name, machines, *, until):
        friends = Friends(launcher, tmp_path / name, "model.n_embd=16")
        friends.train(machines, until=until, **options)
        return friends.run

    whole = train("whole", "ab", until=4)
    train("resumed", "ab", until=3)
    assert draws(train("resumed", "ab", until=4)) == [steps[3:] for steps in draws(whole)]

    larger = train("resumed", "abc", until=6)
    assert_new_draws(larger, whole)
    assert_new_draws(train("resumed", "ab", until=8), whole, larger)


def test_seed_of_an_older_checkpoint_is_known_wherever_it_is(tmp_path):
    moved = shutil.copytree(FILES / "extra_batches/run/checkpoint/step-000000005", tmp_path / "moved")
    assert read_index(moved).about["seed"] == 42


def test_generators_that_an_older_checkpoint_lacks_draw_anew(launcher, tmp_path, options):
    write_sample_corpus(tmp_path / "data")
    sample = shutil.copytree(FILES / "b923e09/pytorchddp", tmp_path / "log/run")
    options |= {"config": sample / "config.toml", "n": 2, "code": 0}

    from_scratch = run_in(tmp_path / "new", launcher, f"data_dir={tmp_path}/data", **options)
    resumed = run_in(tmp_path / "log", launcher, f"data_dir={tmp_path}/data", **options)
    seen = {value for step in draws(from_scratch)[0] for value in step[:2]}
    assert seen.isdisjoint(draws(resumed)[0][0][:2])
