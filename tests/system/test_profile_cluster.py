"""scripts/profile_cluster.py: its file for predict.py, and its errors."""

import os
from pathlib import Path

import pytest

from config import load_config
from scripts import predict, profile_cluster
from scripts.common.hardware import Hardware, plan_work
from tests.support.injection import inject


def profile(launcher, *arguments, code):
    """Profile two nodes with a worker each, both on this machine."""
    return launcher.run(*arguments, n=2, nodes=2, train_py=Path(profile_cluster.__file__), code=code)


def test_predict_reads_what_was_measured(launcher, capsys):
    place = profile(launcher, "--out", "cluster.toml", code=0).cwd
    printed = (place / "rank0.out").read_text()
    for part in ("backward", "all-reduce across nodes", "exp, round 1 of 1", "alternating-exp-ring, round 2 of 2"):
        assert f"\n{part}" in printed
    assert "Warning: 2 nodes share 1 host(s)" in printed
    cluster, work = plan_work(load_config(launcher.config), Hardware.read(place / "cluster.toml"), 4, 1)
    assert 1e6 < cluster.bandwidth < 1e11  # bytes per second over a loopback
    assert 0 < work.backward_s < 1
    assert predict.main([str(launcher.config), "--gpus", "2", "--from", str(place / "cluster.toml")]) == 2
    assert "local_bandwidth" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("train.global_batch_size=7", "train.global_batch_size = 7"),
        ("--out=.", "--out"),
        (f"--out={__file__}/cluster.toml", __file__),
    ],
)
def test_invalid_input_ends_all_ranks_with_one_line(launcher, argument, message):
    run = profile(launcher, argument, code=2)
    assert message in run.error_line()
    assert run.stderr[1] == ""


def test_only_an_earlier_profile_is_replaced_by_default(launcher, tmp_path):
    def profile_here(code):
        first = inject(os.chdir, tmp_path)
        return launcher.run(n=1, train_py=Path(profile_cluster.__file__), first=first, code=code)

    output = tmp_path / "cluster.toml"
    output.write_text("hosts = ['a', 'b']")
    assert "--out cluster.toml" in profile_here(code=2).error_line()
    assert output.read_text() == "hosts = ['a', 'b']"

    output.write_text("# 4 nodes x 4, measured with old.toml\nflops_per_s = 1.0\n")
    profile_here(code=0)
    assert Hardware.read(output).flops_per_s > 1


def test_one_node_measures_only_its_local_links(launcher):
    run = launcher.run(n=2, train_py=Path(profile_cluster.__file__), code=0)
    hardware = Hardware.read(run.cwd / "cluster.toml")
    assert hardware.bandwidth is None
    assert 1e6 < hardware.local_bandwidth < 1e11
