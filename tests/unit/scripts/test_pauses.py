"""The commands of scripts/lab/pauses.py. tests/system/test_restarts.py runs the benchmark."""

import pytest

from config import load_config
from scripts.lab import pauses


@pytest.mark.parametrize("name", ["gossip-124m", "streaming-124m"])
def test_outage_at_the_real_size_happens_in_a_run_of_the_real_length(name):
    _python, _script, _address, config, *overrides = pauses.SYSTEMS[name].command(0)
    assert load_config(config, overrides).train.n_steps == load_config(config).train.n_steps
