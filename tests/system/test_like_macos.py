"""A user's steps on a Mac, in an imitation that takes away what macOS lacks: see like_macos/sitecustomize.py."""

import os
import subprocess
import sys

import pytest

from tests.support.launcher import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(900)]

ENV = os.environ | {
    "PYTHONPATH": os.pathsep.join([str(ROOT / "tests/support/like_macos"), str(ROOT)]),
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
}
SMALL_RUN = (
    "quickstart.toml data_dir=corpus log.run_name=run log.eval_steps=1 model.n_layers=1 model.n_embd=16 "
    "model.vocab_size=50304 train.context_length=16 train.global_batch_size=4 train.lr_schedule.warmup_steps=1"
)


def python(*arguments, cwd=ROOT):
    """Run Python in the imitation, and return all that it has printed."""
    run = subprocess.run([sys.executable, *arguments], cwd=cwd, env=ENV, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout + run.stderr


def test_user_prepares_trains_resumes_and_samples(tmp_path):
    def decent(command):
        return python("-m", "decent", *command.split(), cwd=tmp_path)

    for i in range(20):
        (tmp_path / f"{i}.txt").write_text(" ".join(f"{i} and {j}" for j in range(200)))
    decent("prepare --input *.txt --out corpus --num-proc 2")

    decent(f"train {SMALL_RUN} train.n_steps=3")
    output = decent(f"launch --nproc_per_node=2 -m decent train {SMALL_RUN} train.n_steps=6 train.comm_dtype=int8")
    assert "Resumed from" in output
    assert "Step 6, Val loss" in output

    assert "Once" in decent("sample log/run/best_model.pth --tokens 5 --prompt Once")


def test_preparation_does_not_fork(tmp_path):
    """On macOS, a forked process crashes when it uses the network, as the workers do for a dataset of the Hub."""
    (tmp_path / "text.txt").write_text("All men are created equal.\n" * 200)
    program = "import os; del os.fork; from decent.__main__ import main; main()"
    python("-c", program, "prepare", "--input", "text.txt", "--out", "corpus", cwd=tmp_path)
    assert (tmp_path / "corpus/train.bin").exists()


def test_network_interfaces_are_found():
    program = """
import sys, torch.distributed
sys.platform = "darwin"
from decent.ranks.networking.network import interfaces
print(interfaces())
"""
    assert "127.0.0.1" in python("-c", program)


def test_suite_starts_and_skips_what_needs_linux():
    """Every test file is imported. The tests of the schedules and those with the marker `linux` are selected."""
    output = python("-m", "pytest", "-p", "no:cacheprovider", "-k", "linux or test_schedule.py")
    assert "needs Linux" in output
    assert " passed" in output
