"""scripts/launch.py: invalid input. tests/system/test_ports.py checks where a run listens."""

import pytest

from scripts.launch import main as launch


@pytest.mark.parametrize("option", ["--standalone", "--nnodes=2", "--rdzv_endpoint=host:1"])
def test_launch_refuses_options_that_would_open_a_port(refusal, option):
    assert option in refusal(launch, option, "train.py")
