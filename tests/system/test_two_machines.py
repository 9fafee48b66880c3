"""Runs the two-machine commands of docs/machines.md on nodes whose host names resolve only to their own loopback."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.lab.network import build_lab
from tests.support.launcher import ROOT

ADDRESSES = {"<first machine>": "10.88.0.11", "<second machine>": "10.88.0.12"}
RESOLVE_HOSTNAME_TO_LOOPBACK = r"""
printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$(hostname)" >"hosts-$(hostname)"
mount --bind "hosts-$(hostname)" /etc/hosts
echo 'hosts: files' >nsswitch && mount --bind nsswitch /etc/nsswitch.conf
"""


def commands(heading):
    """Return the torchrun commands of the first and the second machine, from the section with this heading."""
    docs = (ROOT / "docs/machines.md").read_text(encoding="utf-8").replace("\\\n", "")
    [section] = re.findall(rf"^## {heading}$(.*?)^## ", docs, re.DOTALL | re.MULTILINE)
    found = re.findall(r"^    ((?:\w+=1 )?torchrun .*)$", section, re.MULTILINE)
    if len(found) == 2:
        return found

    [command] = found
    on_first = command.replace("<first machine>", "localhost").replace("<this machine>", "<first machine>")
    return [on_first, command.replace("<this machine>", "<second machine>")]


@pytest.mark.lab
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("heading", ["Fixed machines with torchrun", "Elastic training with torchrun"])
def test_two_machines_train_by_address(launcher, tmp_path, heading):
    env = launcher.environment(tmp_path, None)
    env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
    tiny_run = " ".join(launcher.arguments(None, ("train.n_steps=5", "train.timeout_s=60")))
    with build_lab(["unlimited"] * 2) as lab:
        processes = []
        for node, command in enumerate(commands(heading)):
            for placeholder, address in ADDRESSES.items():
                command = command.replace(placeholder, address)
            command = command.replace("last_call_timeout=5", "last_call_timeout=60")
            command = re.sub("nproc_per_node=gpu", "nproc_per_node=1", command)
            command = re.sub(r"train\.py \S+", tiny_run, command)
            line = lab.command(
                "unshare",
                "--mount",
                "bash",
                "-c",
                RESOLVE_HOSTNAME_TO_LOOPBACK + command,
                node=f"node{node}",
                cwd=tmp_path,
            )
            processes.append(subprocess.Popen(line, env=env, stdin=subprocess.DEVNULL))
        assert [process.wait(500) for process in processes] == [0, 0]
    [log] = tmp_path.glob("log/*/train.log")
    assert "; 2 workers" in log.read_text()
