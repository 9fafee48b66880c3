"""The conclusions from the ranks' first messages. tests/system/test_mixed_nodes.py tests them in whole runs."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from config import load_config
from decent import World, build_topology
from decent.errors import SetupError
from decent.ranks.connecting import rendezvous
from decent.ranks.connecting.rendezvous import PROTOCOL, Greeting, choose_transport, find_node, require_compatible
from decent.run.start import may_use_subgroups
from decent.transport.links import list_collectives
from tests.support.launcher import ROOT

CPU = Greeting("cpu", why_on_cpu="desk has no GPU", protocol=PROTOCOL)
NVIDIA = Greeting("cuda", protocol=PROTOCOL)
AMD = NVIDIA._replace(has_amd_gpu=True)


@given(st.lists(st.sampled_from([CPU, NVIDIA, AMD]), min_size=1), st.sampled_from([CPU, NVIDIA, AMD]))
def test_one_request_for_host_memory_connects_any_nodes(others, asking):
    assert choose_transport([*others, asking._replace(transport="host")], has_other_nodes=True) == "host"


@pytest.mark.parametrize(("other", "expected"), [(NVIDIA, "nccl"), (CPU, "host")])
def test_gpus_of_a_single_node_keep_nccl(other, expected):
    assert choose_transport([NVIDIA._replace(transport="host"), other], has_other_nodes=False) == expected


@given(st.lists(st.sampled_from([CPU, NVIDIA, AMD])), st.booleans())
def test_one_shared_gpu_keeps_nccl_from_all_ranks(others, has_other_nodes):
    sharing = NVIDIA._replace(workers_per_gpu=2)
    assert choose_transport([*others, sharing, sharing], has_other_nodes=has_other_nodes) == "host"


def test_lone_gpu_that_asks_for_host_memory_needs_no_nccl():
    assert choose_transport([NVIDIA._replace(transport="host")], has_other_nodes=False) == "host"


@pytest.mark.parametrize(("other", "cause"), [(CPU, "desk has no GPU"), (AMD, "NVIDIA's GPUs with AMD's")])
def test_nodes_that_nccl_cannot_connect_are_told_the_key(other, cause):
    assert choose_transport([other, other], has_other_nodes=True) == "nccl"
    with pytest.raises(SetupError, match=f"{cause}.*train.transport=host"):
        choose_transport([NVIDIA, other], has_other_nodes=True)


def test_macos_works_with_macos_but_not_with_linux():
    mac = CPU._replace(is_macos=True)
    require_compatible([mac, mac])
    with pytest.raises(SetupError, match="rank 1 runs on macOS"):
        require_compatible([CPU, mac])


def test_rank_of_an_earlier_version_is_named():
    with pytest.raises(SetupError, match="rank 1 runs another version"):
        require_compatible([CPU, Greeting("cpu", "", "")])


@given(st.lists(st.integers(1, 8), min_size=1, max_size=6))
def test_every_rank_finds_its_node(node_sizes):
    node_of_rank = [node for node, size in enumerate(node_sizes) for _ in range(size)]
    greetings = [CPU._replace(local_world_size=node_sizes[node]) for node in node_of_rank]

    for rank, node in enumerate(node_of_rank):
        assert list(find_node(greetings, rank)) == [peer for peer, other in enumerate(node_of_rank) if other == node]


def test_nccl_listens_on_loopback_when_nodes_exchange_through_host_memory(monkeypatch):
    monkeypatch.setattr(rendezvous.network, "choose_interface", lambda *_, **__: "wg0")
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")

    settings = rendezvous._network_settings(World(0, 2, 0, 1, torch.device("cuda"), transport="host"), None)
    assert settings == {"GLOO_SOCKET_IFNAME": "wg0", "NCCL_SOCKET_IFNAME": rendezvous.network.LOOPBACK_INTERFACE}


ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"
TRACKING = "RCCL_ENABLE_CONTEXT_TRACKING"


@pytest.mark.parametrize(
    ("hip", "has_concurrent_groups", "users_variables", "added"),
    [
        (None, True, {}, {ORDER}),
        (None, False, {}, {ORDER}),
        ("7.2", True, {}, {ORDER, TRACKING}),
        ("7.2", False, {}, set()),
        ("7.2", False, {ORDER: "1"}, {TRACKING}),
        ("7.2", True, {ORDER: "0"}, set()),
        ("7.2", True, {TRACKING: "0"}, set()),
    ],
)
def test_rccl_orders_launches_only_if_needed_and_never_without_its_context(
    monkeypatch, hip, has_concurrent_groups, users_variables, added
):
    monkeypatch.setattr(torch.version, "hip", hip)
    for name in (ORDER, TRACKING):
        monkeypatch.setenv(name, users_variables.get(name, ""))

    settings = rendezvous.nccl_settings(has_concurrent_groups=has_concurrent_groups)
    assert settings.keys() & {ORDER, TRACKING} == added


@pytest.mark.parametrize(
    ("config", "overrides", "n_nodes", "expected"),
    [
        ("gpt2-small", [], 4, False),
        ("gpt2-small", ["train.backend=diloco"], 4, False),
        ("islands-gpt2-small", [], 4, True),
        ("decent-gpt2-small", [], 4, True),
        ("decent-gpt2-small", ["train.topology_node_size=2"], 1, True),
        ("decent-gpt2-small", [], 1, False),
        ("decent-gpt2-small", ["train.topology=ring"], 4, False),
        ("decent-gpt2-small", ["train.topology=exp"], 3, False),
    ],
)
def test_subgroups_are_foreseen_where_the_topology_has_them(config, overrides, n_nodes, expected):
    cfg = load_config(ROOT / f"config/{config}.toml", overrides)
    n_workers = 4 * n_nodes
    assert may_use_subgroups(World(0, n_workers, 0, 4, torch.device("cuda")), cfg) == expected

    train = cfg.train
    if train.backend_facts.gossips:
        topology = build_topology(train.topology, n_workers, train.topology_node_size or 4, train.workers_per_island(4))
        assert bool(list_collectives(topology)) == expected
