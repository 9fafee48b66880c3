"""scripts/profile_cluster.py: its file for predict.py, its warnings, and its errors."""

from pathlib import Path

import numpy as np
import pytest

from config import load_config
from scripts import predict, profile_cluster
from scripts.common.hardware import Hardware, plan_work
from scripts.common.link_timing import Measurement
from scripts.profile_cluster import find_odd


def profile(launcher, *arguments, code):
    """Profile two nodes with a worker each, both on this machine."""
    return launcher.run(*arguments, n=2, nodes=2, train_py=Path(profile_cluster.__file__), code=code)


def test_predict_reads_what_was_measured(launcher, capsys):
    place = profile(launcher, "--out", "cluster.toml", code=0).log_dir.parent
    printed = (place / "rank0.out").read_text()
    for part in ("backward", "all-reduce across nodes", "exp, round 1 of 1", "alternating-exp-ring, round 2 of 2"):
        assert f"\n{part}" in printed
    assert "Warning: 2 nodes share 1 host(s)" in printed
    cluster, work = plan_work(load_config(launcher.config), Hardware.read(place / "cluster.toml"), 4, 1)
    assert 1e6 < cluster.bandwidth < 1e11  # bytes per second over a loopback
    assert 0 < work.backward_s < 1
    assert predict.main([str(launcher.config), "--gpus", "2", "--from", str(place / "cluster.toml")]) == 2
    assert "local_bandwidth was not measured" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("train.global_batch_size=7", "train.global_batch_size = 7 is not divisible by 2 workers"),
        ("--out=.", ". is a directory; pass --out with a file name"),
        (f"--out={__file__}/cluster.toml", "File exists"),
    ],
)
def test_invalid_input_ends_all_ranks_with_one_line(launcher, argument, message):
    run = profile(launcher, argument, code=2)
    assert message in run.errors[0]
    assert [text.count("\n") for text in run.errors] == [1, 0]


def test_slow_workers_and_nics_are_named():
    def traffic(*times_s):
        return Measurement("", np.array(times_s), np.full(4, 1e8))

    level = traffic(1, 1, 1, 1)
    assert find_odd("abcd", np.ones(4), [level]) == []
    # Node b is slow, and slows down its peer in each round.
    [slow] = find_odd("abcd", np.ones(4), [level, traffic(1, 1, 0.1, 0.1), traffic(0.1, 1, 0.1, 1)])
    assert slow.startswith("b sends 0.8 Gbit/s, against a median of 8: set GLOO_SOCKET_IFNAME")
    assert find_odd("abcd", np.array([1, 1, 2, 1]), [level]) == ["rank 2 on c takes 2.0x the median compute time"]


def test_only_an_earlier_profile_is_replaced_by_default(launcher, tmp_path):
    def profile_here(code):
        first = f"import os; os.chdir('{tmp_path}')"
        return launcher.run(n=1, train_py=Path(profile_cluster.__file__), first=first, code=code)

    output = tmp_path / "cluster.toml"
    output.write_text("hosts = ['a', 'b']")
    assert "pass --out cluster.toml to replace it" in profile_here(code=2).errors[0]
    assert output.read_text() == "hosts = ['a', 'b']"

    output.write_text("# 4 nodes x 4, measured with old.toml\nflops_per_s = 1.0\n")
    profile_here(code=0)
    assert Hardware.read(output).flops_per_s > 1


def test_one_node_measures_only_its_local_links(launcher):
    run = launcher.run(n=2, train_py=Path(profile_cluster.__file__), code=0)
    hardware = Hardware.read(run.log_dir.parent / "cluster.toml")
    assert hardware.bandwidth is None
    assert 1e6 < hardware.local_bandwidth < 1e11
