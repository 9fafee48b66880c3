"""Follows docs/internet.md on three machines, each behind its own NAT router, with 20 Mbit/s and a 60 ms round trip."""

import re
import shlex
import shutil
import subprocess
import sys
import time
from functools import partial

import numpy as np
import pytest

from decent.ranks.detection.liveness import LINK_S
from decent.run.checkpoint.manager import GOSSIP_LAG_STEPS
from scripts.lab.network import build_lab
from tests.support.join_commands import ENDLESS, JOIN, Machine, stopping
from tests.support.keys import key_file
from tests.support.launcher import ROOT
from tests.support.long_form import IS_LONG

TOOLS = ("wg-quick", "wireguard-go", "nft", "ping", "ss")
needs_tools = pytest.mark.skipif(
    not all(map(shutil.which, TOOLS)), reason="needs Debian's wireguard-tools, wireguard-go, nftables and iputils-ping"
)
pytestmark = [pytest.mark.lab, needs_tools, pytest.mark.slow, pytest.mark.fault]

FIRST_ROUTER = "10.88.0.11"
MODEL = "model.n_embd=32 model.vocab_size=8192"  # 0.3M parameters
OUTAGE_S = 120 if IS_LONG else 45
N_STEPS = 1500 if IS_LONG else 1000  # The run must outlast the outage. It hurries through the steps that are left then.

# A home network behind a node, which acts as its router. All homes use the same private addresses, as real ones do.
BUILD_HOME = """\
set -e
ip netns add {home}
ip -n {router} link add lan type veth peer name eth0 netns {home}
ip -n {router} addr add 192.168.1.1/24 dev lan
ip -n {router} link set lan up
ip -n {home} addr add 192.168.1.2/24 dev eth0
ip -n {home} link set lo up
ip -n {home} link set eth0 up
ip -n {home} route add default via 192.168.1.1
ip netns exec {home} sysctl -qw net.ipv4.tcp_congestion_control=reno
ip netns exec {router} sysctl -qw net.ipv4.ip_forward=1
ip netns exec {router} nft 'table ip nat {{
    chain outgoing {{ type nat hook postrouting priority srcnat; oifname eth0 masquerade; }}
    chain incoming {{ type nat hook prerouting priority dstnat; {port_forwarding} }}
}}'
"""
FORWARD_UDP_PORT = "iifname eth0 udp dport {port} dnat to 192.168.1.2;"

# Each machine gets its own WireGuard files. The test runs as root, and the packages are installed.
OWN_SYSTEM = """
set -e
mkdir -p wireguard && mount --bind wireguard /etc/wireguard && mount -t tmpfs run /run
sudo() { [ "$1" = apt ] || "$@"; }
"""


def run_on(machine, commands):
    """Run shell commands of the docs on a machine, and return their output."""
    # wireguard-go stays in the background, and would keep a pipe open.
    with open(machine.directory / "shell", "w+") as output:
        line = machine.enter("bash", "-c", OWN_SYSTEM + commands)
        code = subprocess.run(line, stdin=subprocess.DEVNULL, stdout=output, stderr=output).returncode
        output.seek(0)
        text = output.read()
    assert code == 0, text
    return text


def docs_command(page, pattern):
    [command] = re.findall(rf"^    ({pattern}.*)$", (ROOT / "docs" / page).read_text(), re.MULTILINE)
    return command


def add_home(lab, router, *, forwarded_udp_port):
    """Put a new machine behind a node, which translates its address (NAT), and return its name."""
    home = router.replace("node", "home")
    port_forwarding = FORWARD_UDP_PORT.format(port=forwarded_udp_port) if forwarded_udp_port else ""
    lab.run("sh", "-c", BUILD_HOME.format(home=home, router=router, port_forwarding=port_forwarding))
    return home


def build_homes(lab, launcher, tmp_path):
    machines = []
    for number, router in enumerate(lab.nodes):
        home = add_home(lab, router, forwarded_udp_port=51820 if number == 0 else None)
        machines.append(Machine(launcher, tmp_path / home, partial(lab.command, node=home, cwd=tmp_path / home)))
    return machines


def set_up_wireguard(first, second, third):
    """Run every shell block of the guide."""
    blocks = re.findall(r"```bash\n(.*?)```", (ROOT / "docs/internet.md").read_text(), re.DOTALL)
    create_key, configure_first, configure_second, firewall, add_third = blocks

    values = {"<public address of the first router>": FIRST_ROUTER}
    for name, machine in (("first", first), ("second", second), ("third", third)):
        values[f"<public key of the {name} machine>"] = run_on(machine, create_key).strip()

    def filled(block):
        return re.sub(r"<public [a-z ]+>", lambda placeholder: values[placeholder[0]], block)

    run_on(first, filled(configure_first + firewall + add_third))
    run_on(second, filled(configure_second + firewall))
    run_on(third, filled(configure_second.replace("10.77.0.2", "10.77.0.3") + firewall))


@pytest.mark.timeout(400)
def test_tunnel_connects_all_machines_and_only_them(launcher, tmp_path):
    with build_lab(["20mbit"] * 3, latency_ms=60) as lab:
        first, second, third = build_homes(lab, launcher, tmp_path)
        set_up_wireguard(first, second, third)
        for machine in (second, third):
            run_on(machine, "ping -c 1 -w 30 10.77.0.1")
        run_on(third, "ping -c 1 -w 30 10.77.0.2")

        # The router stands for any other machine in the home.
        ping_from_router = lab.command("ping", "-c", "1", "-w", "2", "10.77.0.1", node="node0")
        lab.run("ip", "route", "add", "10.77.0.1", "via", "192.168.1.2", node="node0")
        assert subprocess.run(ping_from_router).returncode == 1
        run_on(first, "nft delete table inet decent")
        assert subprocess.run(ping_from_router).returncode == 0


@pytest.mark.timeout(900)
def test_network_problems_are_named_before_joining(launcher, tmp_path):
    with build_lab(["20mbit"] * 3, latency_ms=60) as lab, stopping(*build_homes(lab, launcher, tmp_path)) as machines:
        first, second, third = machines
        set_up_wireguard(*machines)
        first.start(f"{JOIN} 10.77.0.1 {launcher.config} data_dir={launcher.corpus} {ENDLESS}")
        first.wait_for_training(1)

        def expect_obstacle(text):
            second.wait_for(lambda: text in second.output)

        # The second machine's path drops large packets, and its firewall drops incoming connections.
        drop_large = "table ip path { chain forward { type filter hook forward priority 0; ip length > 1400 drop; }; }"
        lab.run("nft", drop_large, node="node1")
        drop_new = "table ip wall { chain input { type filter hook input priority 0; tcp flags == syn drop; }; }"
        run_on(second, f"nft {shlex.quote(drop_new)}")

        second.start(f"{JOIN} 10.77.0.1 data_dir={launcher.corpus}")
        expect_obstacle("MTU")
        large_ping = docs_command("troubleshooting.md", "ping")
        run_on(second, f"ping -c 1 -w 10 10.77.0.1; if {large_ping}; then exit 1; fi")
        for machine in (first, second):
            run_on(machine, docs_command("troubleshooting.md", "sudo ip link set"))
        expect_obstacle("10.77.0.1 cannot connect to this machine at 10.77.0.2")

        # Without the tunnel, a forwarded TCP port does not help.
        lab.run("nft", "add rule ip nat incoming iifname eth0 tcp dport 29300 dnat to 10.77.0.1", node="node0")
        lab.run("ip", "route", "add", "10.77.0.1", "via", "192.168.1.2", node="node0")
        run_on(first, "nft delete table inet decent")
        line = third.refusal(f"{JOIN} {FIRST_ROUTER}")
        assert all(word in line for word in ("192.168.1.2", FIRST_ROUTER, "10.88.0.13", "NAT", "container", "VPN"))

        assert first.starts == [1]


@pytest.mark.timeout(1500)
def test_run_survives_a_join_a_refusal_and_an_outage(launcher, tmp_path):
    other_corpus = shutil.copytree(launcher.corpus, tmp_path / "other")
    np.fromfile(other_corpus / "train.bin", "<u2")[::-1].tofile(other_corpus / "train.bin")

    # The first two commands of the page to which the guide leads, with a tiny model.
    page = (ROOT / "docs/join.md").read_text().replace("<first machine>", "10.77.0.1")
    page = page.replace("python -m", f"PYTHONPATH=.:{ROOT} {sys.executable} -m")
    lead, follow, *_ = re.findall(r"^    (.* -m decent join .*)$", page, re.MULTILINE)
    lead = re.sub(r"config/\S+", str(launcher.config), lead)
    settings = f"{MODEL} train.optim.name=muon {ENDLESS} train.n_steps={N_STEPS}"

    def seconds_until(machine, n_workers):
        start_s = time.monotonic()
        machine.wait_for_training(n_workers, after_start=len(machine.starts))
        return time.monotonic() - start_s

    with build_lab(["20mbit"] * 3, latency_ms=60) as lab, stopping(*build_homes(lab, launcher, tmp_path)) as machines:
        first, second, third = machines
        set_up_wireguard(*machines)
        for machine in machines:
            key_file(machine.directory).unlink()

        first.start(f"env {lead} data_dir={launcher.corpus} {settings}")
        first.wait_for_training(1)
        follow = follow.replace("<key>", first.printed_key)
        second.start(f"env {follow} data_dir={launcher.corpus}")
        print(f"The second machine trains {seconds_until(first, 2):.0f} s after its command")

        for machine, address in ((first, "10.77.0.1"), (second, "10.77.0.2")):
            listeners = [line.split()[3] for line in run_on(machine, "ss -Hltn").splitlines()]
            assert {listener.rpartition(":")[0] for listener in listeners} == {address}

        n_steps_before = len(first.steps)
        assert "is not the run's dataset" in third.refusal(f"env {follow} data_dir={other_corpus}")
        first.wait_for_training(2, n_steps=2 * GOSSIP_LAG_STEPS)
        assert first.starts == [1, 2]
        assert len(first.steps) > n_steps_before
        assert list(third.directory.glob("log/*")) == []

        with lab.outage("node1"):
            alone_after_s = seconds_until(first, 1)
            print(f"The first machine trains alone {alone_after_s:.0f} s after the outage began")
            time.sleep(max(0, OUTAGE_S - alone_after_s))
        print(f"Both train again {seconds_until(first, 2):.0f} s after it ended")

        for machine in (first, second):
            (machine.directory / "hurry").touch()
        assert [first.exit_code(900), second.exit_code()] == [0, 0]

    assert first.starts == [1, 2, 1, 2]
    assert f"lost rank 1 (node silent for {LINK_S} s)" in first.output
    assert first.steps == list(range(1, N_STEPS + 1))  # No step was lost or repeated.
    assert "Traceback" not in first.output + second.output
    for machine in (first, second):
        assert (machine.directory / f"log/ours/checkpoint/step-{N_STEPS:09d}/index.json").exists()
