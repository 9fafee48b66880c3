"""Runs a part of tests/gpu on the mock GPU, so that its report works for the first user who has a real one."""

import re
import subprocess
import sys

import pytest

from tests.support.launcher import ROOT

# Gives a mock GPU to pytest's process and to each worker that should see one, and shrinks GPT-2.
ON_MOCK = """
import sys
from tests.pretended_gpu import values
load = f"from tests.pretended_gpu import values; values.load({str(values.build('cuda'))!r})"
exec(load)
import pytest, torch
values.plug_in("cuda")
torch.cuda.get_device_name = lambda *_: "NVIDIA GeForce RTX 4090"

from tests.gpu import report
from tests.support import launcher
report.GPT2_KEYS += ("model.n_layers=1", "model.n_heads=2", "model.n_embd=8", "train.context_length=2")
report.GPT2_KEYS += ("train.compile=false", "train.amp=false", "train.micro_batch_size=30")

def open_launcher(folder, original=launcher.open_launcher):
    return original(folder, first=load)
launcher.open_launcher = open_launcher

PLUG_IN = "from tests.pretended_gpu import values; values.plug_in('cuda'); import torch; torch.cuda._sleep = int\\n"
def run(self, *keys, env=None, first="", original=launcher.Launcher.run, **options):
    return original(self, *keys, env=env, first=PLUG_IN + first if env else first, **options)
launcher.Launcher.run = run

sys.exit(pytest.main(["-m", "gpu", "--tb=short", "tests/gpu", "-k", sys.argv[1]]))
"""


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("cuda_launcher")  # It skips the test where the mock cannot be built.
def test_report_has_versions_gpus_outcomes_and_the_step_time():
    command = [sys.executable, "-c", ON_MOCK, "gpt2 or more_gpus or another"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr

    report = done.stdout.rpartition("bug report")[2]
    assert re.search(r"torch 2\.\d+.*, NCCL 2\.", report)
    assert "1 x NVIDIA GeForce RTX 4090" in report
    assert re.search(r"\d+ ms per step of 30 sequences \(predicted \d+\)", report)
    assert "2 passed, 1 skipped" in report
    assert "passed  run_resumes_on_more_gpus_than_it_has_states" in report
