"""A run has one model: under its name, it does not resume with code that computes another function."""

import shlex

import pytest

from tests.support.checkpoints import SAVING, rewind, run_in
from tests.support.front_files import copy_front_files

pytestmark = pytest.mark.extended

RELU = ("model.py", 'F.gelu(x, approximate="tanh")', "F.relu(x)")
RELU_BEHIND_A_KEY = [
    ("config.py", "    n_heads: Count = ", '    relu: bool = key(False, "Use ReLU.")\n    n_heads: Count = '),
    ("model.py", "        self.c_fc = ", "        self.relu = cfg.relu\n        self.c_fc = "),
    ("model.py", "x = F.gelu(", "x = F.relu(x) if self.relu else F.gelu("),
]


def test_another_function_is_refused_and_the_advice_trains_it_as_a_branch(launcher, tmp_path):
    place = rewind(launcher.compare_with(*SAVING, n=2), tmp_path / "log", to_step=5)
    log = (place / "run/train.log").read_bytes()
    variant = copy_front_files(tmp_path / "variant", [RELU])

    line = run_in(place, launcher, *SAVING, n=2, code=2, **variant).stderr[0].splitlines()[-1]
    assert "other logits" in line
    assert (place / "run/train.log").read_bytes() == log

    overrides = shlex.split(line.partition("run the same command with ")[2])
    branch = run_in(place, launcher, *SAVING, *overrides, n=2, code=0, **variant)
    assert "step-000000005: step 5" in branch.stderr[0]


def test_variant_behind_a_new_key_resumes_with_the_same_losses(launcher, tmp_path):
    variant = copy_front_files(tmp_path / "variant", RELU_BEHIND_A_KEY)
    whole = launcher.compare_with(*SAVING)

    resumed = run_in(rewind(whole, tmp_path / "log", to_step=5), launcher, *SAVING, code=0, **variant)
    assert list(resumed.losses) == list(whole.losses)
