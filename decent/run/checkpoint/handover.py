"""Resuming with other members under `decent join`, where sending a whole state would stop training for many minutes.

Gossip and streaming DiLoCo need no equal replicas. So the run continues at the step of the newest checkpoint on any
disk, and each machine starts from whatever it has:

    its own checkpoint is     it starts from                                                     bytes per parameter
    the newest                its own parameters and optimizer state, and may be a donor         0
    a few steps behind        the same                                                           0
    older, or missing         a donor's parameters in bfloat16, a fresh optimizer and a warmup   2

scripts/lab/membership.py measures what this costs in loss, and docs/results/membership.md has the results.
"""

import math
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import torch
from loguru import logger
from torch import Tensor, nn
from tqdm import tqdm

from decent.backend import InFlight
from decent.ranks.collectives import PIECE_BYTES, checksum, plan_transfers, send_along_
from decent.ranks.launch import is_started_by_join
from decent.ranks.world import World
from decent.replica.flat import ALIGNMENT
from decent.run import Config
from decent.run.checkpoint import storage
from decent.run.checkpoint.format import CheckpointIndex, DamagedCheckpoint, Handover, Start, WorkerState
from decent.run.progress import announce

MAX_MISSED_STEPS = 10  # A replica that is further behind would pull the others back by more than a warmup costs.
WARMUP_STEPS = 20  # of a fresh optimizer's learning rate

_PROGRESS_INTERVAL_S = 10

# The entries of an exchange's state in which all ranks must agree.
_COMMON_KEYS = ("frozen", "in_memory_order", "gossip_every", "kind")


def keeps_own_states(cfg: Config) -> bool:
    """Return whether a change of members is a handover. Otherwise all ranks start from the mean of the states."""
    return is_started_by_join() and cfg.train.backend_facts.gossips


def recent_lineage(saved: CheckpointIndex) -> dict[str, int]:
    """Return the part of a checkpoint's lineage that can still matter to those that follow it."""
    lineage = saved.about.get("lineage", {})
    return {start: step for start, step in lineage.items() if step >= saved.step - MAX_MISSED_STEPS}


def count_missed_steps(own: CheckpointIndex, newest: CheckpointIndex) -> float:
    """Return how many steps ago two checkpoints were last part of the same training, or infinity if that is unknown.

    Their steps alone do not tell: a run that has lost a machine may have repeated steps without it.
    """
    if own.id == newest.id:
        return 0

    own_lineage = own.about.get("lineage", {})
    newest_lineage = newest.about.get("lineage", {})
    common_steps = [min(own_lineage[start], newest_lineage[start]) for start in own_lineage.keys() & newest_lineage]
    return max(own.step, newest.step) - max(common_steps, default=-math.inf)


def read_handover(world: World, newest: CheckpointIndex, on_disk: Sequence[CheckpointIndex], island_size: int) -> Start:
    """Return this rank's own state, as far as it is recent enough. A collective, which sends no model.

    Raises DamagedCheckpoint if no rank can read a state that is up to date.

    Args:
        on_disk: the checkpoints on this rank's disk, the preferred one last.
        island_size: of this run. No island may span several disks.
    """
    state, n_missed = _read_recent_state(world, newest, on_disk, island_size)

    # The ranks of an island must start alike, so a disk on which one of them has found no state counts as empty.
    missed_by_rank = world.all_gather((n_missed, world.ranks_on_disk))
    missed_steps = [max(missed_by_rank[rank][0] for rank in on_same_disk) for _, on_same_disk in missed_by_rank]
    handover = Handover(
        donors=tuple(rank for rank, n in enumerate(missed_steps) if n == 0),
        receivers=tuple(rank for rank, n in enumerate(missed_steps) if n == math.inf),
    )
    if not handover.donors:
        raise DamagedCheckpoint(f"{newest.path}: no machine can read a state of it")

    # An optimizer's state stays where it is. The other parts, such as the log's, are small.
    parts: dict[str, dict[str, Any]] = {}
    exchange: dict[str, Any] = {"gossip_every": None}
    if world.rank == handover.donors[0]:
        parts = {name: {} if "param_groups" in part else part for name, part in state["parts"].items()}
        exchange |= {key: value for key, value in state.get("in_flight", {}).items() if key in _COMMON_KEYS}
    if len(handover.donors) == world.world_size:
        parts = {}
    parts, exchange = world.broadcast((parts, exchange), source=handover.donors[0])

    if world.rank in handover.receivers:
        state = WorkerState(parts=parts, warmup_from=newest.step)
    elif world.rank not in handover.donors:
        state["parts"]["report"] = parts["report"]

    has_newcomers = bool(handover.receivers) or len(world.established_ranks or ()) < world.world_size
    exchange |= {"members_changed": True, "has_newcomers": has_newcomers}
    state["in_flight"] = cast(InFlight, {**state.get("in_flight", {}), **exchange})
    return Start(newest, state, missing=[], handover=handover)


def send_model_(world: World, module: nn.Module, handover: Handover, in_flight: InFlight | None = None) -> None:
    """Overwrite the receivers' models with the donors'. A collective, in which each disk gets one copy from one donor.

    Trainable parameters are sent in bfloat16. Everything else is sent as it is, because training would not repair it.

    Args:
        in_flight: if it holds DiLoCo's global parameters, a donor sends those in place of its own.
    """
    if not handover.receivers:
        return

    disks, hosts = zip(*world.all_gather((min(world.ranks_on_disk), socket.gethostname())), strict=True)
    hops = plan_transfers(disks, holders=handover.donors, relays=())
    hops = [hop for hop in hops if hop.destination in handover.receivers]

    tensors = _saved_tensors(module)
    sizes = [tensor.numel() * _sent_dtype(tensor).itemsize for tensor in tensors]
    message = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu")
    slots = message.split(sizes)

    if world.rank in handover.donors and any(world.rank == hop.source for hop in hops):
        global_values = _find_global_parameters(tensors, in_flight or {})
        for tensor, slot in zip(tensors, slots, strict=True):
            values = global_values.get(tensor, tensor).detach().to("cpu", _sent_dtype(tensor))
            slot.copy_(values.reshape(-1).view(torch.uint8))

    routes = [
        f"from {hosts[source]} (rank {source}) to {hosts[destination]} (rank {destination})"
        for source, destination in hops
        if source in handover.donors
    ]
    report_progress = log_transfer(f"the model {' and '.join(routes)}", len(message))
    for start in range(0, len(message), PIECE_BYTES):
        send_along_(hops, message[start : start + PIECE_BYTES], world)
        report_progress(start + PIECE_BYTES)

    if world.rank in handover.receivers:
        for tensor, slot in zip(tensors, slots, strict=True):
            tensor.detach().copy_(slot.clone().view(_sent_dtype(tensor)).view(tensor.shape))


def share_initial_weights_(world: World, module: nn.Module) -> None:
    """Give all ranks the same weights at step 0, with half the bytes of a backend's broadcast. A collective.

    A rank's weights differ from rank 0's if it lacks the model of init_from, or has another CPU or build of torch.
    """
    tensors = _saved_tensors(module)
    checksums = world.all_gather(checksum(tensors))
    donors = tuple(rank for rank in range(world.world_size) if checksums[rank] == checksums[0])
    receivers = tuple(rank for rank in range(world.world_size) if rank not in donors)
    if not receivers:
        return

    for tensor in tensors:
        tensor.detach().copy_(tensor.detach().to(_sent_dtype(tensor)))
    send_model_(world, module, Handover(donors, receivers))


def log_transfer(what: str, n_bytes: int) -> Callable[[int], None]:
    """Log that a transfer begins. Return a function that takes the bytes sent so far, and logs them now and then."""
    announce(None)
    size = tqdm.format_sizeof(n_bytes, "B")
    logger.info(f"Sending {what}: {size}")
    start_s = logged_s = time.monotonic()

    def report_progress(n_sent: int) -> None:
        nonlocal logged_s
        now_s = time.monotonic()
        if n_sent >= n_bytes:
            logger.info(f"Sent {size} in {now_s - start_s:,.0f} s")
        elif now_s > logged_s + _PROGRESS_INTERVAL_S:
            logged_s = now_s
            remaining_s = (now_s - start_s) * (n_bytes - n_sent) / n_sent
            logger.info(f"Sent {n_sent / n_bytes:.0%} of {size}; about {remaining_s:,.0f} s remain")

    return report_progress


def _read_recent_state(
    world: World, newest: CheckpointIndex, on_disk: Sequence[CheckpointIndex], island_size: int
) -> tuple[WorkerState, float]:
    """Return this rank's state and the steps that it has missed, which are infinite if it has no recent state."""
    usable = [own for own in on_disk if own.find_states() and own.about["optimizer"] == newest.about["optimizer"]]
    own = min(reversed(usable), key=lambda own: count_missed_steps(own, newest), default=None)
    if own is None or count_missed_steps(own, newest) > MAX_MISSED_STEPS:
        return {}, math.inf

    # Ranks change with the members, so the islands on this disk divide its states among them in order.
    islands = sorted({rank // island_size for rank in world.ranks_on_disk})
    states = sorted(own.find_states())
    position = islands.index(world.rank // island_size)
    first = position * len(states) // len(islands)
    stop = max(first + 1, (position + 1) * len(states) // len(islands))

    try:
        state = storage.read_state(own, states[first])
        if stop > first + 1:
            mean = storage.read_mean(own, states[first:stop])
            state.update(model=mean["model"], parts=mean["parts"])
    except DamagedCheckpoint as error:
        logger.warning(f"{error}; this machine starts without its own state")
        return {}, math.inf
    return state, count_missed_steps(own, newest)


def _saved_tensors(module: nn.Module) -> list[Tensor]:
    """Return the parameters and the persistent buffers. A tied parameter appears once."""
    values = module.state_dict(keep_vars=True).values()
    return list(dict.fromkeys(value for value in values if isinstance(value, Tensor)))


def _sent_dtype(tensor: Tensor) -> torch.dtype:
    is_rounded = tensor.requires_grad and tensor.dtype in (torch.float32, torch.float64)
    return torch.bfloat16 if is_rounded else tensor.dtype


def _find_global_parameters(tensors: Sequence[Tensor], in_flight: InFlight) -> Mapping[Tensor, Tensor]:
    """Return DiLoCo's global value of each trainable parameter. They are saved in the layout of the flat buffers."""
    if "outer" not in in_flight:
        return {}

    parameters = [tensor for tensor in tensors if tensor.requires_grad]
    dtypes = sorted({p.dtype for p in parameters}, key=str)
    buffers, _ = in_flight["outer"]

    global_values = {}
    for dtype, buffer in zip(dtypes, buffers, strict=True):
        offset = 0
        for p in (p for p in parameters if p.dtype == dtype):
            global_values[p] = buffer[offset:].as_strided(p.shape, p.stride())
            offset += math.ceil(p.numel() / ALIGNMENT) * ALIGNMENT
    return global_values
