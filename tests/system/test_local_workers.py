"""The workers of benchmarks and studies listen on loopback only. Each test has a network namespace of its own."""

import subprocess
import sys

import pytest

from scripts.lab.network import build_lab
from tests.support.launcher import ROOT
from tests.system.test_netlab import needs_lab

WORKER = """
import subprocess
from decent import World

def list_ports(world):
    world.barrier()
    listing = subprocess.check_output(["ss", "-Hltn"], text=True)
    world.barrier()
    return listing

if __name__ == "__main__":
    world = World.from_env()
    with world.connected():
        print(list_ports(world), end="", flush=True)
"""

STARTERS = {
    "benchmark": """
from ports import list_ports
from scripts.lab.timing import in_workers
print(in_workers(list_ports, 2), end="")
""",
    "study with two nodes": """
from scripts.experiments import start_workers
start_workers(["ports"], "/dev/stderr", n=2, per_node=1)
""",
}


def listening_addresses(directory, *arguments):
    """Run Python on a node whose name resolves to its NIC, and return the addresses in its `ss` output."""
    with build_lab(["unlimited"]) as lab:
        python = ["env", "-u", "GLOO_SOCKET_IFNAME", f"PYTHONPATH={ROOT}", sys.executable]
        command = lab.command(*python, *arguments, node="node0", cwd=directory)
        output = subprocess.check_output(command, text=True, timeout=100)
    return {line.split()[3].rpartition(":")[0] for line in output.splitlines()}


@needs_lab
@pytest.mark.parametrize("starter", STARTERS)
def test_workers_on_one_machine_listen_on_loopback_only(tmp_path, starter):
    (tmp_path / "ports.py").write_text(WORKER)
    assert listening_addresses(tmp_path, "-c", STARTERS[starter]) == {"127.0.0.1"}
