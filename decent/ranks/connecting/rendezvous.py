"""The way from a launcher's environment variables to a process group of all ranks, with failure detection.

`connected` takes these steps, and the functions below it follow in the same order:

1. Open the rendezvous store.
2. Exchange a greeting through it, from which the ranks learn whether and how they can communicate. Ranks that opened
   different kinds of process group would wait forever instead.
3. Choose the network interface.
4. Start the failure detector, and create the default process group.
"""

import os
import socket
import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout
from torch.distributed.rendezvous import rendezvous

from decent.errors import DriverError, LaunchError, PeerError, SetupError, first_line
from decent.ranks import groups
from decent.ranks.connecting.cuda_driver import explain_old_driver, explain_old_gpu, explain_unusable_job_gpus
from decent.ranks.connecting.failed_start import noting_failure
from decent.ranks.connecting.single_gpu import explain_shared_gpu
from decent.ranks.detection import flight_recorder
from decent.ranks.detection.liveness import Liveness, is_communication_error, silence_limit
from decent.ranks.launch import launcher_hosts_store, machine_name
from decent.ranks.networking import network
from decent.ranks.networking.file_limit import raise_file_limit
from decent.ranks.networking.sockets import Inodes, fail_after_silence, recording_sockets
from decent.ranks.networking.store import GRACE_S, AskAll, ask_all, call_store, host_store
from decent.ranks.placement import Placement, Transport, number_nodes
from decent.ranks.waiting import waiting_for_ranks

PROTOCOL = 8  # Raise it whenever ranks of the previous version could not connect to this one.

MIXED_NODES_ADVICE = (
    "to train on different kinds of device, set train.transport=host and train.shares=auto on all nodes, "
    'or pass transport="host" to World.connected()'
)

_LAUNCH_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"
_CONTEXT_TRACKING = "RCCL_ENABLE_CONTEXT_TRACKING"

NCCL_SETTINGS = {  # defaults for variables that the user has not set
    # Without this, groups that communicate at the same time (one node's and the global one) could deadlock.
    _LAUNCH_ORDER: "1",
    # Without this, NCCL's kernels queue behind the model's.
    "TORCH_NCCL_HIGH_PRIORITY": "1",
}
INFINIBAND_DEVICES = Path("/sys/class/infiniband")

_block_numbers = count()  # of the connected() blocks in this process
_loopback_stores: dict[int, dist.Store] = {}  # by port

# This module binds the default process group to its default arguments when it is imported, and an optimizer imports it
# lazily. Importing it before there is a group keeps it from holding one forever. It is deprecated, so it may be gone.
with suppress(ImportError):
    import_module("torch.distributed.nn.functional")


class Greeting(NamedTuple):
    """A rank's account of itself. Earlier versions sent fewer fields, so new ones go last and have a default."""

    device_type: str
    driver_problem: str = ""
    why_on_cpu: str = ""
    protocol: int = 1
    transport: Transport = "nccl"  # the one that this rank asks for
    has_amd_gpu: bool = False  # torch calls it "cuda" too, but its RCCL cannot talk to NCCL.
    is_macos: bool = False
    local_world_size: int = 1
    workers_per_gpu: int = 1
    gpu_id: str = ""
    needs_own_gpu: bool = False
    machine_name: str = ""


@contextmanager
def connected(
    world: Placement, timeout_s: float | None, *, may_use_subgroups: bool = True, needs_job_gpus: bool = False
) -> Generator[Liveness]:
    """Hold the process group and the failure detector that World.connected describes.

    After an error, report it, and then call failed_start.leave_together().

    Args:
        may_use_subgroups: False if GPUs will communicate only in the group of all ranks.
        needs_job_gpus: refuse a torch that cannot use the GPUs of the SLURM job, unless the CPU was chosen.
    """
    _require_launcher(world)
    raise_file_limit(world.world_size)
    with waiting_for_ranks():
        store = _open_store(world, timeout_s)
        ask_all_ranks = partial(ask_all, store, world.rank, world.world_size)
        with noting_failure(store, world.rank, world.world_size):
            greetings = greet(world, ask_all_ranks, needs_job_gpus=needs_job_gpus)
            transport = choose_transport(greetings, has_other_nodes=world.has_other_nodes)
    world = replace(world, transport=transport)

    with noting_failure(store, world.rank, world.world_size):
        settings = _unless_set(_network_settings(world, ask_all_ranks))
    if world.device.type == "cuda":
        has_concurrent_groups = may_use_subgroups and transport == "nccl" and world.world_size > 1
        settings |= nccl_settings(has_concurrent_groups=has_concurrent_groups) | _nccl_error_handling()
        flight_recorder.dump_on_request(world.rank)

    machine_names = tuple(greeting.machine_name for greeting in greetings)
    with _environment(settings), world.as_current():
        liveness = Liveness(world.rank, world.world_size, store, silence_limit(world), machine_names=machine_names)
        has_succeeded = False
        try:
            with liveness.blame_missing_ranks():
                _open_default_group(world, store, timeout_s, find_node(greetings, world.rank))
                if world.device.type == "cuda" and world.world_size > 1:
                    liveness.watch_nccl()
                yield liveness
            has_succeeded = True
        finally:
            # Destroying groups after an error could wait for lost ranks. A single rank has nobody to wait for, and
            # closing its group lets a notebook cell run again.
            if has_succeeded or (world.world_size == 1 and dist.is_initialized()):
                groups.close_groups()
            else:
                groups.abandon_groups()
            liveness.stop_watching()


def _require_launcher(world: Placement) -> None:
    """Raise an error if the ranks were started in a way in which they could only hang."""
    if world.launcher.n_mpi > 1:
        remedy = "use torchrun"
        if not os.environ.get("MASTER_ADDR"):
            remedy = f"for train.py, pass them the first node's name as MASTER_ADDR, or else {remedy}"
        raise LaunchError(f"mpirun started {world.launcher.n_mpi} processes, which cannot find each other: {remedy}")
    if world.launcher.max_restarts and world.launcher.store_stays and world.has_other_nodes:
        raise SetupError(
            f"--max-restarts={world.launcher.max_restarts} on more than one node needs --rdzv-backend=c10d, "
            "and TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 in the environment of torchrun"
        )


def _open_store(world: Placement, timeout_s: float | None) -> dist.Store:
    """Return the key-value store through which the ranks find each other."""
    if world.world_size == 1:
        return dist.HashStore()  # needs neither a port nor a host name

    timeout = groups.group_timeout(timeout_s, world.device) or default_pg_timeout
    limit_s = 2 * timeout.total_seconds() + GRACE_S  # torch may try twice to connect.

    store_sockets: Inodes = {}
    try:
        with recording_sockets(store_sockets):
            store = call_store(partial(_connect_to_store, world, timeout), limit_s=limit_s)
    except ValueError as error:  # An environment variable is missing.
        raise LaunchError(f"{first_line(error)}: start {world.world_size} workers with torchrun") from None
    except (dist.DistError, OSError) as error:
        raise PeerError(
            f"at startup: the rendezvous of {world.world_size} workers failed: {first_line(error)}"
        ) from error

    for fd in store_sockets:
        fail_after_silence(fd, silence_limit(world))

    # The store may still hold the keys of an earlier block and, if it is the agent's, of an earlier attempt. Only then
    # does the restart count belong in the prefix: otherwise the agents of different nodes count separately.
    attempt = world.launcher.restart_count if world.launcher.store_stays else 0
    return dist.PrefixStore(f"restart_{attempt}/block_{next(_block_numbers)}", store)


def _connect_to_store(world: Placement, timeout: timedelta) -> dist.Store:
    host = os.environ.get("MASTER_ADDR", "")
    port = os.environ.get("MASTER_PORT", "")

    is_private = not world.has_other_nodes and not launcher_hosts_store()
    if is_private and host and port:
        return _loopback_store(world, int(port), timeout)
    if world.rank == 0 and world.launcher.store_is_private:
        return host_store(host, int(port), timeout)

    explains_delay = world.local_rank == 0 and world.has_other_nodes
    with network.explained(host, port) if explains_delay else nullcontext():
        store, _, _ = next(rendezvous("env://", world.rank, world.world_size, timeout=timeout))
    return store


def _loopback_store(world: Placement, port: int, timeout: timedelta) -> dist.Store:
    """Return a store that only this machine can reach."""
    # Later blocks reuse it. Otherwise a rank could connect to the old server just before rank 0 replaces it.
    if port not in _loopback_stores:
        open_store = host_store if world.rank == 0 else dist.TCPStore
        _loopback_stores[port] = open_store(network.LOOPBACK_ADDRESS, port, timeout=timeout)

    _loopback_stores[port].set_timeout(timeout)
    return _loopback_stores[port]


def greet(world: Placement, ask_all_ranks: AskAll, *, needs_job_gpus: bool = False) -> list[Greeting]:
    """Return every rank's greeting, or raise an error on all ranks if they are not compatible. A collective."""
    local = _introduce(world, needs_job_gpus=needs_job_gpus)
    greetings = [Greeting(*fields[: len(local)]) for fields in ask_all_ranks("device", local)]

    require_compatible(greetings)
    return greetings


def require_compatible(greetings: Sequence[Greeting]) -> None:
    """Raise an error if no transport could connect these ranks, or if one cannot use its GPU."""
    for rank, greeting in enumerate(greetings):
        if greeting.protocol != PROTOCOL:
            raise SetupError(f"rank {rank} runs another version of this program: install the same one on all nodes")
        if greeting.driver_problem:
            raise DriverError(greeting.driver_problem)

    gpu_ids = [greeting.gpu_id for greeting in greetings]
    for greeting in greetings:
        if greeting.needs_own_gpu and (advice := explain_shared_gpu(greeting.gpu_id, gpu_ids)):
            raise SetupError(advice)

    on_macos = [rank for rank, greeting in enumerate(greetings) if greeting.is_macos]
    if 0 < len(on_macos) < len(greetings):
        raise SetupError(
            f"rank {on_macos[0]} runs on macOS, where gloo cannot connect to Linux: "
            "use machines with one operating system"
        )


def choose_transport(greetings: Sequence[Greeting], *, has_other_nodes: bool) -> Transport:
    """Return the transport for these ranks. Raises a SetupError if all ask for NCCL, but it cannot connect them.

    One rank's request for "host" decides, because it connects any ranks. They can then compare their settings.
    Workers that share a GPU always get "host".
    """
    gpu_ids = [greeting.gpu_id for greeting in greetings if greeting.gpu_id]
    share_a_gpu = any(greeting.workers_per_gpu > 1 for greeting in greetings) or len(set(gpu_ids)) < len(gpu_ids)
    if share_a_gpu:  # NCCL refuses two ranks on one GPU.
        return "host"

    on_cpu = [greeting for greeting in greetings if greeting.device_type != "cuda"]
    has_both_vendors = len({greeting.has_amd_gpu for greeting in greetings}) > 1
    nccl_connects_all = not on_cpu and not has_both_vendors

    if any(greeting.transport == "host" for greeting in greetings):
        has_only_local_peers = len(greetings) > 1 and not has_other_nodes
        return "nccl" if nccl_connects_all and has_only_local_peers else "host"

    if 0 < len(on_cpu) < len(greetings):
        raise SetupError(f"{on_cpu[0].why_on_cpu}; {MIXED_NODES_ADVICE}")
    if has_both_vendors:
        raise SetupError(f"NCCL cannot connect NVIDIA's GPUs with AMD's; {MIXED_NODES_ADVICE}")
    return "nccl"


def find_node(greetings: Sequence[Greeting], rank: int) -> range:
    """Return the ranks on the node of this one."""
    node_of_rank = number_nodes([greeting.local_world_size for greeting in greetings])
    first_rank = node_of_rank.index(node_of_rank[rank])
    return range(first_rank, first_rank + greetings[first_rank].local_world_size)


def _introduce(world: Placement, *, needs_job_gpus: bool) -> Greeting:
    driver_problem = ""
    if world.device_choice in ("auto", "cuda"):
        driver_problem = (
            explain_old_driver(os.environ.get("CUDA_VISIBLE_DEVICES"))
            or (explain_unusable_job_gpus(os.environ) if needs_job_gpus else "")
            or explain_old_gpu(world.device)
        )

    why_on_cpu = "has no GPU for its workers, but other nodes do: check nvidia-smi there"
    if world.device_choice == "cpu":
        why_on_cpu = 'has train.device = "cpu", but other nodes use GPUs'
    try:
        world.require_gpus()
    except ValueError as error:
        why_on_cpu = f"starts {error}"

    return Greeting(
        device_type=world.device.type,
        driver_problem=driver_problem,
        why_on_cpu=f"{socket.gethostname()} {why_on_cpu}",
        protocol=PROTOCOL,
        transport=world.transport,
        has_amd_gpu=world.device.type == "cuda" and torch.version.hip is not None,
        is_macos=sys.platform == "darwin",
        local_world_size=world.local_world_size,
        workers_per_gpu=world.workers_per_gpu,
        gpu_id=world.gpu_id,
        needs_own_gpu=world.needs_own_gpu,
        machine_name=machine_name(),
    )


def _network_settings(world: Placement, ask_all_ranks: AskAll) -> dict[str, str]:
    """Return the environment variables that tell gloo and NCCL where to listen. A collective."""
    if not world.has_other_nodes:
        return dict(network.LOOPBACK_SETTINGS)

    interface = network.choose_interface(
        ask_all_ranks, os.environ["MASTER_ADDR"], os.environ.get("GLOO_SOCKET_IFNAME"), leads=world.local_rank == 0
    )
    settings = {"GLOO_SOCKET_IFNAME": interface} if interface else {}

    # The interface that leads to the store may be a slow one. NCCL's choice of InfiniBand is better, and so is the
    # administrator's, which a variable would override.
    has_infiniband = any(INFINIBAND_DEVICES.glob("*"))
    if world.transport == "host":  # NCCL stays inside the node.
        settings["NCCL_SOCKET_IFNAME"] = network.LOOPBACK_INTERFACE
    elif interface and not has_infiniband and not network.find_nccl_interface():
        settings["NCCL_SOCKET_IFNAME"] = f"={interface}"  # "=" asks for the exact name
    return settings


def nccl_settings(*, has_concurrent_groups: bool) -> dict[str, str]:
    """Return the environment variables for NCCL, or for AMD's RCCL, that the user has not set.

    In ROCm 7.2, RCCL crashes if it orders its launches without context tracking (ROCm/rocm-systems#3175). The tracking
    has cost some workloads 10% (ROCm/rccl#1839), so both stay off unless several groups communicate at once.
    """
    settings = _unless_set(NCCL_SETTINGS)
    if torch.version.hip is None:
        return settings

    if not has_concurrent_groups or os.environ.get(_CONTEXT_TRACKING) == "0":
        settings.pop(_LAUNCH_ORDER, None)

    is_ordered = _LAUNCH_ORDER in settings or os.environ.get(_LAUNCH_ORDER) == "1"
    if is_ordered:
        settings |= _unless_set({_CONTEXT_TRACKING: "1"})
    return settings


def _nccl_error_handling() -> dict[str, str]:
    """Return the environment variable that keeps torch's NCCL backend from aborting a survivor before it has saved.

    By default, that backend aborts the process within a second of an error. In mode 0 it does nothing, and the failure
    detector ends the waits instead. Mode 2 would release the stuck kernels with garbage as results.
    """
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    is_users_choice = os.environ.get(name, "") not in ("", "1")  # torchrun always sets it, by default to 1.
    return {} if is_users_choice else {name: "0"}


def _unless_set(defaults: dict[str, str]) -> dict[str, str]:
    """Return those of the environment variables that the user has not set."""
    return {name: value for name, value in defaults.items() if not os.environ.get(name)}


@contextmanager
def _environment(variables: dict[str, str]) -> Generator[None]:
    """Set environment variables for the duration of the block."""
    previous = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(previous)


def _open_default_group(world: Placement, store: dist.Store, timeout_s: float | None, node_ranks: range) -> None:
    groups.set_node_ranks(node_ranks)
    try:
        groups.open_default_group(world, store, timeout_s)
    except RuntimeError as error:
        if world.has_other_nodes and is_communication_error(error):
            raise PeerError(f"{first_line(error)}; {network.NETWORK_ADVICE}") from error
        raise
