"""The workers of benchmarks and studies listen on loopback only. Each test has a network namespace of its own."""

import pytest

from tests.support.ports import listening_addresses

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


@pytest.mark.lab
@pytest.mark.parametrize("starter", STARTERS)
def test_workers_on_one_machine_listen_on_loopback_only(tmp_path, starter):
    (tmp_path / "ports.py").write_text(WORKER)
    assert listening_addresses(tmp_path, "-c", STARTERS[starter]) == {"127.0.0.1"}
