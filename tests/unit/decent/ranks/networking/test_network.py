"""How nodes choose a network interface. Ranks are threads here; tests/system/test_two_machines.py uses real nodes."""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
import torch.distributed as dist

from decent import PeerError, World
from decent.ranks.connecting import rendezvous
from decent.ranks.networking import network
from decent.ranks.networking.store import ask_all
from tests.support.launcher import ROOT

ERROR_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"


def on_two_nodes(function):
    """Call a function on two ranks, each on a separate node, and return both results."""
    store = dist.HashStore()
    worlds = [World(rank, 2, 0, 1, torch.device("cpu")) for rank in range(2)]
    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(lambda world: function(partial(ask_all, store, world.rank, 2), world.rank), worlds))


def test_store_node_listens_on_the_interface_where_peers_reached_it(monkeypatch):
    """Its host name resolves to loopback, as on Debian, and the other node knows it by its IP address."""
    monkeypatch.setattr(network, "interfaces", lambda: {"lo": "127.0.0.1", "eth0": "10.0.0.1", "eth1": "10.0.0.2"})
    monkeypatch.setattr(network, "_find_failures", lambda ask_all, address: ([], []))
    monkeypatch.setattr(network, "own_address", {"desk1": "127.0.0.1", "10.0.0.1": "10.0.0.2"}.__getitem__)
    monkeypatch.setattr("socket.gethostbyname", {"desk1": "127.0.1.1", "10.0.0.1": "10.0.0.1"}.__getitem__)

    def choose(ask_all, rank):
        return network.choose_interface(ask_all, ["desk1", "10.0.0.1"][rank], None, leads=True)

    assert on_two_nodes(choose) == ["eth0", "eth1"]


def test_nodes_on_one_machine_leave_the_choice_to_gloo():
    assert on_two_nodes(lambda ask_all, _: network.choose_interface(ask_all, "127.0.0.1", None, leads=True)) == [""] * 2


def test_all_nodes_report_the_unreachable_node(monkeypatch):
    unreachable = "255.255.255.255"  # The kernel rejects this address without sending anything.
    monkeypatch.setattr(network, "interfaces", lambda: {"lo": "127.0.0.1", "wlan0": unreachable})

    def connect(ask_all, rank):
        with pytest.raises(PeerError) as caught:
            network.choose_interface(ask_all, "127.0.0.1", ["lo", "wlan0"][rank], leads=True)
        return str(caught.value)

    first, second = on_two_nodes(connect)
    assert first == second
    assert f" at {unreachable} (" in first
    assert "GLOO_SOCKET_IFNAME" in first
    assert "docs/security.md" in first


def test_long_wait_reports_the_rendezvous_address(monkeypatch, capsys):
    monkeypatch.setattr(network, "SILENCE_S", 0.01)
    stderr = ""
    with network.explained("127.0.0.1", "9"):  # Nothing listens on this port.
        while "\n" not in stderr:
            time.sleep(0.01)
            stderr += capsys.readouterr().err
    assert "127.0.0.1, port 9 (Connection refused)" in stderr


@pytest.mark.parametrize("has_infiniband", [False, True])
def test_nccl_gets_the_interface_of_gloo_unless_there_is_infiniband(monkeypatch, tmp_path, has_infiniband):
    if has_infiniband:
        (tmp_path / "mlx5_0").mkdir()
    monkeypatch.setattr(rendezvous, "INFINIBAND_DEVICES", tmp_path)
    monkeypatch.setattr(network, "choose_interface", lambda *_, **__: "eth1")
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")

    settings = rendezvous._network_settings(World(0, 2, 0, 1, torch.device("cuda")), None)
    assert settings.get("NCCL_SOCKET_IFNAME") == (None if has_infiniband else "=eth1")


@pytest.mark.parametrize("line", ["NCCL_SOCKET_IFNAME=bond0", "# NCCL_SOCKET_IFNAME=bond0"])
def test_interface_in_nccls_configuration_file_is_respected(monkeypatch, tmp_path, line):
    (tmp_path / "nccl.conf").write_text(f"NCCL_DEBUG=WARN\n{line}\n")
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "nccl.conf"))
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(rendezvous, "INFINIBAND_DEVICES", tmp_path / "none")
    monkeypatch.setattr(network, "choose_interface", lambda *_, **__: "eth1")
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")

    settings = rendezvous._network_settings(World(0, 2, 0, 1, torch.device("cuda")), None)
    is_comment = line.startswith("#")
    assert ("NCCL_SOCKET_IFNAME" in settings) == is_comment
    assert network.find_nccl_interface() == (None if is_comment else "bond0")


@pytest.mark.parametrize(("before", "during"), [(None, "0"), ("1", "0"), ("3", "3")])  # torchrun sets 1.
def test_nccl_backend_does_not_abort_a_survivor_before_it_can_save(monkeypatch, before, during):
    monkeypatch.delenv(ERROR_HANDLING, raising=False)
    if before:
        monkeypatch.setenv(ERROR_HANDLING, before)

    seen = []
    monkeypatch.setattr(torch.cuda, "get_arch_list", list)
    monkeypatch.setattr(rendezvous, "_open_default_group", lambda *_: seen.append(os.environ.get(ERROR_HANDLING)))
    monkeypatch.setattr(rendezvous.groups, "close_groups", lambda: None)

    with World(0, 1, 0, 1, torch.device("cuda", 0)).connected():
        pass
    assert seen == [during]
    assert os.environ.get(ERROR_HANDLING) == before


@pytest.mark.extended
def test_deprecated_module_of_torch_may_be_gone():
    program = (
        "import sys; sys.modules['torch.distributed.nn.functional'] = None; import decent.ranks.connecting.rendezvous"
    )
    subprocess.run([sys.executable, "-c", program], check=True, cwd=ROOT)
