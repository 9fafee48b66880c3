"""The network interface on which a node listens, and a check that all nodes can reach each other there.

By default gloo listens on the address that the host name resolves to. On Debian and Ubuntu that is 127.0.1.1, which no
other machine can reach. A better choice is the address that a node uses on its route to the rendezvous store:

    node 1   10.0.0.2 -----> 10.0.0.1    the store, on node 0
    node 0   127.0.0.1 ----> 127.0.0.1   this route is local, so node 0 takes 10.0.0.1, where node 1 found it
"""

import os
import re
import socket
import struct
import sys
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from fcntl import ioctl
from pathlib import Path
from threading import Timer
from typing import NamedTuple

from decent.errors import UnreachableError
from decent.ranks.launch import machine_name
from decent.ranks.networking.store import AskAll

LOOPBACK_ADDRESS = "127.0.0.1"
LOOPBACK_INTERFACE = "lo0" if sys.platform == "darwin" else "lo"
LOOPBACK_SETTINGS = {"GLOO_SOCKET_IFNAME": LOOPBACK_INTERFACE, "NCCL_SOCKET_IFNAME": LOOPBACK_INTERFACE}
CONNECT_TIMEOUT_S: float = 8  # long enough for TCP to try three times
SILENCE_S: float = 20  # A rendezvous that takes longer than this says what it is waiting for.
SIOCGIFADDR = 0xC0206921 if sys.platform == "darwin" else 0x8915

NAT_ADVICE = (
    "a machine behind NAT (a home router) or in a container with its own network cannot be reached at its private "
    "address: connect the machines with a VPN (docs/internet.md), or start the container with --network=host"
)
NETWORK_ADVICE = (
    "set GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME to the interface between the nodes (`ip address` lists them), and "
    "allow TCP from the other nodes only: these ports have no authentication and must never face an untrusted network "
    f"(docs/security.md); {NAT_ADVICE}"
)


class Listener(NamedTuple):
    """A port on which a node can be probed. The address is None for ranks that do not represent a node."""

    host: str
    address: str | None
    port: int


def own_address(host: str, family: socket.AddressFamily = socket.AF_INET) -> str:
    """Return this machine's address on its route to a host, by default for IPv4. Nothing is sent."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))
        return probe.getsockname()[0]


def is_own_address(host: str) -> bool:
    """Return whether a name or an IPv4 address belongs to this machine."""
    with suppress(OSError), socket.socket() as probe:
        probe.bind((host, 0))
        return True
    return False


def remote_rendezvous_host() -> str | None:
    """Return the other machine that hosts the c10d rendezvous of this worker's torchrun, if that is elastic.

    torchrun does not tell its workers, so this reads its command line. A store with --rdzv-id may serve several jobs,
    and its host need not take part in this one.
    """
    try:
        command = Path(f"/proc/{os.getppid()}/cmdline").read_bytes().decode(errors="replace")
    except OSError:  # Only Linux has /proc.
        return None
    options = command.replace("rdzv_", "rdzv-").replace("\0", " ").replace("=", " ")

    endpoint = re.search(r"--rdzv-endpoint (\d+\.\d+\.\d+\.\d+)[: ]", options)
    is_elastic = re.search(r"--nnodes \d+:", options) and "--rdzv-backend c10d" in options
    may_be_hosted_elsewhere = "--rdzv-id" in options or "is_host" in options
    if endpoint and is_elastic and not may_be_hosted_elsewhere and not is_own_address(endpoint[1]):
        return endpoint[1]
    return None


def interfaces() -> dict[str, str]:
    """Return the IPv4 addresses of this machine's network interfaces, by name."""
    addresses = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # The interface has no IPv4 address.
                request = ioctl(probe, SIOCGIFADDR, struct.pack("256s", name.encode()))
                addresses[name] = socket.inet_ntoa(request[20:24])
    return addresses


def find_nccl_interface() -> str | None:
    """Return NCCL_SOCKET_IFNAME as NCCL reads it: from the environment, the user's file, or the administrator's."""
    if os.environ.get("NCCL_SOCKET_IFNAME"):
        return os.environ["NCCL_SOCKET_IFNAME"]

    users_file = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for path in (users_file, "/etc/nccl.conf"):
        with suppress(OSError):
            setting = re.search(r"^NCCL_SOCKET_IFNAME=(.+)", Path(path).read_text(errors="replace"), re.MULTILINE)
            if setting:
                return setting[1]
    return None


def listening_address() -> str:
    """Return the address on which gloo listens in this process: that of its interface, or else of the host name."""
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    if interface == LOOPBACK_INTERFACE:
        return LOOPBACK_ADDRESS
    if interface in interfaces():
        return interfaces()[interface]

    if interface:  # It has only IPv6 addresses.
        with suppress(OSError, KeyError):
            return own_address(os.environ["MASTER_ADDR"], socket.AF_INET6)

    with suppress(OSError):
        for family, _, _, _, address in socket.getaddrinfo(socket.gethostname(), 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family) as probe:
                probe.bind(address)
                return str(address[0])
    return LOOPBACK_ADDRESS


def choose_interface(ask_all: AskAll, store_host: str, chosen: str | None, *, leads: bool) -> str:
    """Return the interface on which this node should listen, or "" to leave the choice to gloo. A collective.

    Raises an UnreachableError on all ranks if two nodes cannot reach each other.

    Args:
        chosen: the user's choice, which wins.
        leads: true for one rank of each node, which probes the other nodes.
    """
    try:
        local_address = own_address(store_host)
        store_address = socket.gethostbyname(store_host)
    except OSError:  # The store has no IPv4 address.
        local_address = store_address = ""

    # The store's own node may know it as localhost. Then use the address at which the other nodes found it.
    store_addresses = ask_all("store", store_address)
    external_addresses = [address for address in store_addresses if address and not address.startswith("127.")]
    if local_address.startswith("127.") and external_addresses:
        local_address = external_addresses[0]

    addresses = interfaces()
    on_route = [name for name, address in addresses.items() if address == local_address and name != LOOPBACK_INTERFACE]
    interface = chosen or next(iter(on_route), "")

    failures, unreachable_ranks = _find_failures(ask_all, addresses.get(interface) if leads else None)
    if failures:
        error = UnreachableError(f"at startup: {'; '.join(failures[:3])}: {NETWORK_ADVICE}")
        raise error.without_answer_from(unreachable_ranks)
    return interface


def _find_failures(ask_all: AskAll, address: str | None) -> tuple[list[str], list[int]]:
    """Return which node cannot reach which other one, and the ranks that this one cannot reach. A collective.

    A rank without an address only learns the result.
    """
    # Nothing accepts these connections: the kernel's handshake is all that the probe needs.
    with socket.create_server((address or LOOPBACK_ADDRESS, 0), backlog=4096) as server:
        local = Listener(machine_name(), address, server.getsockname()[1])
        listeners = [Listener(*fields) for fields in ask_all("address", local)]

        local_failures = {}  # by rank
        if address:
            peers = {rank: peer for rank, peer in enumerate(listeners) if peer.address and peer != local}
            with ThreadPoolExecutor(32) as threads:
                results = zip(peers, threads.map(_probe, peers.values()), strict=True)
                local_failures = {rank: failure for rank, failure in results if failure}

        per_rank = ask_all("failures", list(local_failures.values()))
        return [failure for failures in per_rank for failure in failures], list(local_failures)


def _probe(peer: Listener) -> str | None:
    """Return why a peer cannot be reached, or None if it can."""
    try:
        socket.create_connection((peer.address, peer.port), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return f"{machine_name()} cannot reach {peer.host} at {peer.address} ({error.strerror or error})"
    return None


@contextmanager
def explained(host: str, port: str) -> Generator[None]:
    """Print what this node is waiting for, if the rendezvous in the block takes longer than SILENCE_S."""

    def explain() -> None:
        try:
            address = socket.gethostbyname(host)
            socket.create_connection((address, int(port)), CONNECT_TIMEOUT_S).close()
            reason = f"{address} answers, but some workers have not connected"
        except OSError as error:
            reason = error.strerror or str(error)

        print(
            f"{machine_name()} is still waiting for other nodes to join the rendezvous at {host}, port {port} "
            f"({reason}): if they cannot reach that host, pass each torchrun its own --local-addr",
            file=sys.stderr,
            flush=True,
        )

    timer = Timer(SILENCE_S, explain)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
