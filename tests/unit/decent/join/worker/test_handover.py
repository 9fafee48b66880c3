"""decent/join/worker/handover.py: how far behind a machine may be. tests/training/ has whole runs."""

import pytest

from config import load_config
from decent.join.worker.handover import missed_steps_limit
from decent.ranks.connection import Connection
from tests.support.launcher import ROOT


@pytest.mark.parametrize(
    ("first_step", "n_steps", "limit"), [(0, 60, 10), (0, 200, 25), (0, 400, 50), (0, 6000, 50), (5800, 6000, 25)]
)
def test_slow_link_allows_an_eighth_of_the_run_and_no_less_than_a_fast_one(first_step, n_steps, limit):
    cfg = load_config(ROOT / "config/decent-gpt2-small.toml", []).with_train_keys(n_steps=n_steps)
    slow, fast = (Connection(bytes_per_s=bytes_per_s, round_trip_s=0.06) for bytes_per_s in (2.5e6, 1e8))
    assert missed_steps_limit(cfg, slow, first_step=first_step) == limit
    assert missed_steps_limit(cfg, fast, first_step=first_step) == 10
