"""scripts/lab/time_to_loss.py: speedups are interpolated or bounded, and their step times are those of `predict`."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts import predict
from scripts.lab.time_to_loss import describe_speedup, predict_step_s
from scripts.plotting.loss_curve import Speedup, find_speedup
from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

DDP = {500: 3.2, 700: 3.1, 1000: 3.0}


@given(st.floats(2, 4), st.floats(2, 4))
def test_speedup_falls_with_the_loss_and_never_leaves_the_range_of_ddps_runs(first, second):
    lower, higher = (find_speedup(loss, DDP, step_speedup=2).value for loss in sorted([first, second]))
    assert 1 - 1e-9 <= higher <= lower + 1e-9
    assert lower <= 2 + 1e-9


def test_loss_of_a_shorter_run_of_ddp_costs_that_runs_share_of_the_steps():
    assert find_speedup(3.1, DDP, step_speedup=2) == Speedup(pytest.approx(1.4))


def test_loss_outside_ddps_runs_gives_a_bound():
    assert find_speedup(2.99, DDP, step_speedup=2) == Speedup(2, "over")
    assert find_speedup(3.21, DDP, step_speedup=3) == Speedup(1.5, "under")


@pytest.mark.parametrize(
    ("loss", "step_speedup", "text"),
    [
        (3.1, 2, "1.40 (1.35 to 1.45)"),  # 2 x 0.7 x (5/7)^0.1, and 2 x 0.7 x (10/7)^0.1
        (3.1, 1.4, "0.98 (0.95 to 1.02), a tie"),
        (3.1, 1, "0.70 (0.68 to 0.73)"),
        (3.005, 0.9, "0.88 (0.85 to over 0.90), a tie"),  # Nothing limits a bound from above.
        (3.5, 1, "under 0.50"),
    ],
)
def test_range_that_includes_one_is_a_tie(loss, step_speedup, text):
    assert describe_speedup(loss, DDP, step_speedup) == text


def test_step_time_is_that_of_predict(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(predict, "draw", lambda *_: None)  # The plot takes most of the time.
    monkeypatch.setattr(predict, "save_picture", lambda _, path: path)

    config = ROOT / "config/islands-gpt2-small.toml"
    assert predict.main([str(config), "--bandwidth=10gbit", f"--out={tmp_path}/a.png"]) == 0
    [row] = [line for line in capsys.readouterr().out.splitlines() if line.endswith("  as configured")]
    assert f"{1e3 * predict_step_s(config, [], '10gbit'):.1f}" == row.split()[0]
