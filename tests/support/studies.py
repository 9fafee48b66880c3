"""A tiny convergence study for scripts/experiments.py."""

from tests.support.launcher import CONFIG, write_corpus

PLAN = """
config = "small.toml"
[studies.a]
title = "A"
workers = 2
lr = [1e-3]
embedding_lr_factor = [1]
tuning_seed = 1
seeds = [2, 3]
arms = [{ name = "exp", set = "train.n_steps=3" }, { name = "[ring]", set = "train.n_steps=3 train.topology=ring" }]
"""


def write_plan(folder, change=("", "")):
    """Write a plan with its configuration and corpus, and return its path. `change` replaces a text in the plan."""
    write_corpus(folder / "corpus")
    (folder / "small.toml").write_text(f'data_dir = "{folder}/corpus"\n{CONFIG}')
    (folder / "plan.toml").write_text(PLAN.replace(*change))
    return folder / "plan.toml"
