"""Training on a simulated CUDA device that computes nothing. See pretended_gpu/run.py."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.launcher import ROOT
from tests.support.machine import skip_without_mock_gpu

EXPECTED_WAITS = {
    "decent/run/reporting/run_log.py: _read_loss",  # in every tenth step
    "decent/run/reporting/metrics.py: _read_from_devices",  # for a progress line
    "decent/ranks/launch.py: synchronize",  # before an evaluation or a checkpoint
}
FIRST_STEP_WAITS = {
    "decent/ranks/collectives.py: checksum",
    "decent/ranks/collectives.py: compare_across_ranks",
}  # of DiLoCo
pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(300)]


def run_on_fake_gpu(launcher, dtype, *keys, **env):
    skip_without_mock_gpu()
    program = [sys.executable, "-W", "ignore", ROOT / "tests/pretended_gpu/run.py", launcher.place(), dtype]
    arguments = [launcher.config, f"data_dir={launcher.corpus}", "train.amp=true", *keys]
    run = subprocess.run([*program, *arguments], capture_output=True, text=True, env=os.environ | env)
    assert run.returncode == 0, run.stderr
    return run


@pytest.mark.parametrize(
    ("dtype", "options"),
    [
        ("bfloat16", []),
        ("float16", []),
        ("float16", ["optim.name=muon"]),
        ("bfloat16", ["backend=pytorchddp", "comm_dtype=bfloat16"]),
        ("float16", ["island_size=2", "comm_dtype=int8"]),
        ("bfloat16", ["island_size=2", "comm_dtype=int1"]),
        ("bfloat16", ["backend=diloco", "comm_dtype=int8", "outer_every=2"]),
        ("bfloat16", ["backend=diloco", "streaming=true", "fragments=3"]),
    ],
)
def test_training_step_blocks_on_the_gpu_only_where_expected(launcher, dtype, options):
    run = run_on_fake_gpu(launcher, dtype, *(f"train.{option}" for option in options))
    in_first_step = FIRST_STEP_WAITS if "backend=diloco" in options else set()
    assert set(run.stdout.splitlines()) == EXPECTED_WAITS | in_first_step


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_llama_blocks_on_the_gpu_no_more_than_gpt2(launcher, dtype):
    run = run_on_fake_gpu(launcher, dtype, "model.architecture=llama", "model.n_kv_heads=1", "train.optim.name=muon")
    assert set(run.stdout.splitlines()) == EXPECTED_WAITS


@pytest.mark.parametrize("says_gb", [24, 60])
def test_micro_batch_size_fills_a_24_gb_gpu(launcher, says_gb):
    """One GPT-2 layer trains on 480 sequences, even if the GPU overstates its memory. A resume keeps the size."""
    keys = "model.n_embd=768 model.n_heads=12 model.vocab_size=50304 train.context_length=800"
    keys += " train.global_batch_size=1920 train.n_steps=3 log.checkpoint_interval=1"
    run = run_on_fake_gpu(launcher, "bfloat16", *keys.split(), GPU_GB="24", GPU_SAYS_GB=str(says_gb))
    micro_batch_sizes = re.findall(r"micro-batch size (\d+)", run.stderr)
    peak_gb = re.findall(r"peak (\S+) GB", run.stderr)
    assert micro_batch_sizes[0] == micro_batch_sizes[1]
    assert 16 < float(peak_gb[0]) <= 24


LARGE_BATCH = "train.global_batch_size=1024 train.context_length=256 train.n_steps=3 log.checkpoint_interval=1"


def test_run_resumes_on_a_gpu_with_less_memory(launcher):
    keys = [*LARGE_BATCH.split(), "train.backend=pytorchddp", "log.eval_steps=1"]
    run = run_on_fake_gpu(launcher, "bfloat16", *keys, GPU_GB="4", GPU_GB_AFTER_RESUME="0.1")
    first, resumed = map(int, re.findall(r"micro-batch size (\d+)", run.stderr))
    assert resumed < first


def test_search_for_a_micro_batch_size_needs_no_more_memory_than_the_run(launcher):
    """The parameters dominate here, so a search that reserves too many copies of them runs out of memory."""
    keys = "model.n_embd=2048 model.n_layers=1 train.backend=pytorchddp train.optim.name=adamw train.n_steps=3"
    keys = [*keys.split(), "log.checkpoint_interval=1"]
    without_search = run_on_fake_gpu(launcher, "bfloat16", *keys, "train.micro_batch_size=1")
    [peak_gb] = re.findall(r"peak (\S+) GB", without_search.stderr)
    run_on_fake_gpu(launcher, "bfloat16", *keys, GPU_GB=str(1.01 * float(peak_gb)))


def test_evaluation_averages_in_pieces_that_each_get_the_full_timeout(launcher):
    """The model has 13M parameters."""
    run = run_on_fake_gpu(launcher, "bfloat16", "model.n_embd=1024", "train.n_steps=3", "log.checkpoint_interval=1")
    [largest] = re.findall(r"largest all-reduce (\d+)", run.stderr)
    assert int(largest) == 2**22
