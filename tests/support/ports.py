"""The addresses on which a program listens."""

import subprocess
import sys

from scripts.lab.network import build_lab
from tests.support.launcher import ROOT


def listening_addresses(directory, *arguments):
    """Run Python on a node whose name resolves to its NIC, and return the addresses in its `ss` output."""
    with build_lab(["unlimited"]) as lab:
        python = ["env", "-u", "GLOO_SOCKET_IFNAME", f"PYTHONPATH={ROOT}", sys.executable]
        command = lab.command(*python, *arguments, node="node0", cwd=directory)
        output = subprocess.check_output(command, text=True, timeout=100)
    return {line.split()[3].rpartition(":")[0] for line in output.splitlines()}
