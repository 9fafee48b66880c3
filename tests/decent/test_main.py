"""decent/__main__.py: which file an argument means."""

import runpy
import sys
from unittest.mock import Mock

import pytest

from decent.__main__ import main
from tests.launcher import ROOT

OURS = str(ROOT / "config/gpt2-small.toml")


@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        ("gpt2-small.toml", OURS),
        ("config/gpt2-small.toml", OURS),
        ("nosuch/gpt2-small.toml", "nosuch/gpt2-small.toml"),
        ("/gpt2-small.toml", "/gpt2-small.toml"),
        ("quickstart.toml", "quickstart.toml"),  # the user has one
    ],
)
def test_only_a_plain_name_means_our_file(tmp_path, monkeypatch, argument, expected):
    (tmp_path / "quickstart.toml").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", ["decent", "predict", argument])
    monkeypatch.setattr(runpy, "run_path", Mock())
    assert main() == 0
    assert sys.argv == [str(ROOT / "scripts/predict.py"), expected]
