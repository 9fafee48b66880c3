"""scripts/lab/speedup.py: its interpolation, and the table that the docs quote."""

import re

import pytest

from scripts.lab import speedup
from tests.support.docs import commands
from tests.support.launcher import ROOT


def test_steps_are_interpolated_in_their_logarithm_and_never_extrapolated():
    curve = {100: 4.0, 400: 3.0, 800: 2.9}
    assert [speedup.steps_to_reach(loss, curve) for loss in (4.0, 3.5, 2.9)] == pytest.approx([100, 200, 800])
    with pytest.raises(ValueError, match=r"between 2\.900 and 4\.000"):
        speedup.steps_to_reach(2.8, curve)
    with pytest.raises(ValueError, match="ambiguous"):
        speedup.steps_to_reach(3.5, curve | {1600: 3.2})


def test_command_in_the_docs_prints_their_table(monkeypatch, capsys):
    page = (ROOT / "docs/results/loss.md").read_text()
    [arguments] = re.findall(r"python -m scripts.lab.speedup (.*)", "\n".join(commands()))
    monkeypatch.chdir(ROOT)
    assert speedup.main(arguments.split()) == 0
    assert capsys.readouterr().out in page
