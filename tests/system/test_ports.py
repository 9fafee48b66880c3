"""A run on one machine listens on the loopback interface only. It runs on a node whose name resolves to its NIC."""

import subprocess
import sys

import pytest

from scripts.lab.network import build_lab
from tests.support.launcher import ROOT, wait_until


@pytest.mark.lab
@pytest.mark.parametrize("launch_command", ["", f"{ROOT}/scripts/launch.py --nproc_per_node=2"], ids=["alone", "two"])
def test_run_on_one_machine_listens_on_loopback_only(launcher, tmp_path, launch_command):
    train = launcher.arguments(None, ("train.n_steps=1000000", "log.run_name=run"))
    env = launcher.environment(tmp_path, None)
    env.pop("GLOO_SOCKET_IFNAME", None)

    with build_lab(["unlimited"]) as lab:
        command = lab.command(sys.executable, *launch_command.split(), *train, node="node0", cwd=tmp_path)
        process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_until((tmp_path / "log/run/metrics.jsonl").exists, timeout_s=100)
        addresses = [line.split()[3] for line in lab.run("ss", "-Hltn", node="node0").splitlines()]
    process.wait()

    assert addresses
    assert [address for address in addresses if not address.startswith("127.0.0.1:")] == []
