"""scripts/launch.py: invalid input. tests/system/test_ports.py checks where a run listens."""

import os
import subprocess
import sys

import pytest

from scripts.launch import main as launch
from tests.support.launcher import ROOT


@pytest.mark.parametrize("option", ["--standalone", "--nnodes=2", "--rdzv_endpoint=host:1"])
def test_launch_refuses_options_that_would_open_a_port(refusal, option):
    assert option in refusal(launch, option, "train.py")


@pytest.mark.extended
def test_launch_in_one_of_several_pods_warns_and_runs_its_program():
    command = [sys.executable, ROOT / "scripts/launch.py", "--nproc_per_node=2", "--no-python", "true"]
    result = subprocess.run(command, env=os.environ | {"PET_NNODES": "2"}, capture_output=True, text=True, check=True)
    [warning] = result.stderr.splitlines()
    assert "PET_NNODES=2" in warning
    assert "torchrun" in warning
