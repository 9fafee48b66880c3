"""Ceilings on what a step asks of the GPU, as ledger.py counts it for two layers."""

import subprocess
import sys

import pytest

from tests.support.launcher import ROOT

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(600), pytest.mark.usefixtures("driver_variables")]

WIDTH = 768
VOCAB_SIZE = 50304
N_TOKENS = 30 * 1024


def count_phases(config):
    """Return the ledger's figures by phase and column."""
    command = [sys.executable, "-m", "tests.null_gpu.ledger", f"config/{config}.toml", "model.n_layers=2"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr

    table, _, summary = result.stdout.partition("\n\n")
    assert "Micro-batch size: 30\nSizes compiled: 30\n" in summary

    header, _, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()]
    return {phase: dict(zip(header[1:], map(float, cells), strict=True)) for phase, *cells in rows}


# The ceilings are 2% above the launches and 1% above the bytes of torch 2.16.
@pytest.mark.parametrize(
    ("config", "max_launches", "max_gb"), [("short-gpt2-small", 376, 25.0), ("decent-gpt2-small", 159, 20.0)]
)
def test_step_stays_below_its_ceilings(config, max_launches, max_gb):
    phases = count_phases(config)

    # The ledger must have seen the products, and every phase.
    n_matrix_parameters = 2 * 12 * WIDTH**2 + VOCAB_SIZE * WIDTH
    assert phases["forward"]["Matrix TFLOP"] == pytest.approx(2 * n_matrix_parameters * N_TOKENS / 1e12, abs=0.01)
    assert all(phase["Launches"] > 0 and phase["Other GB"] > 0 for phase in phases.values())

    assert phases["step"]["Launches"] <= max_launches
    assert phases["step"]["Other GB"] <= max_gb
