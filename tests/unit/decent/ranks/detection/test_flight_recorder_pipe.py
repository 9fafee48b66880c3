"""decent/ranks/detection/flight_recorder.py. The dumps themselves are tested on the null GPU."""

import os
import re
import subprocess

from decent.ranks.detection.flight_recorder import dump_on_request
from tests.support.launcher import ROOT


def test_pipe_that_cannot_be_created_only_causes_a_warning(monkeypatch, tmp_path, logged):
    monkeypatch.setenv("TORCH_NCCL_DEBUG_INFO_PIPE_FILE", str(tmp_path / "missing/nccl"))

    dump_on_request.__wrapped__(0)
    [line] = logged
    assert "missing/nccl0.pipe" in line


def test_recipe_of_the_manual_reaches_a_worker_beside_the_pipes_of_other_jobs(tmp_path):
    page = (ROOT / "docs/troubleshooting.md").read_text().replace("/tmp/", f"{tmp_path}/")
    [prefix] = re.findall(r"`TORCH_NCCL_DEBUG_INFO_PIPE_FILE=(\S+)`", page)
    [request] = re.findall(r"^    (.*\.pipe.*)", page, re.MULTILINE)

    def run_as(user, command):
        return subprocess.check_output(["bash", "-c", command], env=os.environ | {"USER": user}, text=True, timeout=30)

    own_prefix = run_as("ann", f"printf %s {prefix}")
    assert run_as("bob", f"printf %s {prefix}") != own_prefix  # Only its owner can replace a pipe in /tmp.

    os.mkfifo(f"{own_prefix}0.pipe")  # An earlier job has left this one, and nobody reads it.
    os.mkfifo(f"{own_prefix}4.pipe")
    with open(f"{own_prefix}4.pipe", "r+b", buffering=0) as pipe:
        os.set_blocking(pipe.fileno(), False)
        run_as("ann", request)
        assert pipe.read(1024)
