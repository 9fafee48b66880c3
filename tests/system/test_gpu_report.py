"""Runs a part of tests/gpu on the mock GPU, so that a change cannot break it unnoticed."""

import os
import re
import subprocess
import sys

import pytest

from tests.support import llmc
from tests.support.launcher import ROOT
from tests.support.skips import skip_without_mock_gpu

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def run_on_mock(selection, **variables):
    """Run the tests that match an expression of pytest's -k, require that they pass, and return the report."""
    skip_without_mock_gpu()
    command = [sys.executable, "-m", "tests.pretended_gpu.gpu_tests", "-k", selection]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.rpartition("bug report")[2]


def test_recommended_settings_are_tested():
    report = run_on_mock("recommended or compiled_islands or desktops")
    assert "passed  recommended_method_matches_cpus" in report
    assert "passed  compiled_islands_match_cpus" in report
    assert "passed  configuration_for_desktops_matches_cpus" in report


@pytest.mark.timeout(1800)
def test_report_has_both_differences_from_llmc():
    report = run_on_mock("llmc")
    if "not measured, because" in report:
        pytest.skip("needs the text and the weights of tests/training/test_llmc.py")
    assert re.search(r"llm\.c: .* 0\.00\d+ in TF32, and 0\.\d+ in mixed precision", report)


def test_report_says_why_llmcs_steps_are_missing_and_goes_on(tmp_path):
    (tmp_path / "input.txt").write_text("another text")
    report = run_on_mock("llmc or batches_reach", **{llmc.TEXT_VARIABLE: str(tmp_path / "input.txt")})
    assert re.search(r"llm\.c: +not measured, because", report)
    assert "1 passed, 1 skipped" in report
    assert str(tmp_path) not in report


def test_report_has_versions_gpus_outcomes_and_the_step_time():
    report = run_on_mock("gpt2_trains or more_gpus or another")
    assert re.search(r"torch 2\.\d+.*, NCCL 2\.", report)
    assert "1 x NVIDIA GeForce RTX 4090" in report
    assert re.search(r"\d+ ms per step of 30 sequences \(predicted \d+\)", report)
    assert "2 passed, 1 skipped" in report
    assert "passed  run_resumes_on_more_gpus_than_it_has_states" in report
