"""DiLoCo: ranks train independently, and the global parameters z move along the mean of their changes.

This is algorithm 1 of Douillard et al. 2023, "DiLoCo: Distributed Low-Communication Training of Language Models"
(arXiv 2311.08105), with Nesterov momentum as the outer optimizer. With rank i's parameters x_i, the outer step is

    d <- mean of z - x_i over the ranks, weighted by their batch sizes
    v <- mu v + d
    z <- z - lr (d + mu v);    x_i <- z

Blocking DiLoCo takes it for all parameters in every H-th exchange(), while all ranks wait. Streaming DiLoCo (Douillard
et al. 2025, arXiv 2501.18512) splits the parameters into H fragments, and takes it for one of them in every step:

    for each step t:
        loss.backward()             g_i  gradient at x_i
        model.mix()                 the outer step for the fragment whose d arrived during forward and backward
        optimizer.step()            x_i <- x_i + update(g_i)
        model.exchange()            start computing d for fragment t mod H

    training     forward, backward | mix, step | forward, backward | mix, step | forward, backward | mix, step
    background                                 └─ d of fragment 1 ─┘           └─ d of fragment 2 ─┘

There, d is sent in two bits per value. What the quantizer Q misses waits in error buffers, as in MuLoCo (Thérien et al.
2025, arXiv 2505.23725): in e_i on the way to the rank that averages a shard, and in E on the way back.

    e_i <- e_i + (z - x_i);      q_i = Q(e_i);    e_i <- e_i - q_i
    E   <- E + mean_i q_i;       d   = Q(E);      E   <- E - d

All ranks decode the same d, so they all hold the same z and v. The parts of streaming are in decent/streaming/.
"""

import math
import time
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from numbers import Real
from typing import Any, Literal

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.profiler import record_function

from decent.allreduce_dp import AllReduceDP, join_island
from decent.backend import InFlight
from decent.codecs.base import CommDtype, parse_comm_dtype
from decent.codecs.int8 import GROUP, AbsmaxInt8
from decent.gossip.background import BackwardTimer
from decent.ranks.groups import transport_device
from decent.ranks.liveness import blame
from decent.ranks.waiting import mark, wait_for_collectives, wait_for_work
from decent.ranks.world import World
from decent.replica.base import SCRATCH_NUMEL, Replica
from decent.replica.flat import find_spans
from decent.replica.guards import warn_on_rank_0
from decent.replica.wrapping import parse_count, require_valid_shares
from decent.streaming.exchange import FragmentExchange
from decent.streaming.plan import OuterRates
from decent.streaming.stream import Stream, restore_

_BLOCKING_EVERY = 30
_BLOCKING_RATES = OuterRates(lr=0.7, momentum=0.5)


class DiLoCo(Replica):
    """Wraps a module for DiLoCo. All ranks start with rank 0's parameters and buffers.

    The module may be a DistributedDataParallel over the ranks of one node, which then acts as one worker.

    Args:
        every: blocking only: the number of steps between two outer steps, H.
        lr, momentum: of the outer optimizer. With 1 and 0 the method is local SGD. None means 0.7 and 0.5 or, with
            streaming, values that suit the numbers of workers and fragments.
        comm_dtype: blocking only: "int8", torch.int8 or "auto" quantizes the changes. None or float32 does not.
        timeout_s: how long to wait for a rank that does not respond. None means PyTorch's default.
        shares: every rank's local batch size, if they differ.
        streaming: send one fragment in every step, in the background and in two bits per value.
        fragments: streaming only: their number, H. "auto" keeps it as small as overlaps with compute.
        island_size: streaming only: this many consecutive ranks all-reduce their gradients as in DDP, and act as one
            worker. In an island, every parameter needs a gradient in every step.
    """

    def __init__(
        self,
        module: nn.Module,
        every: int = _BLOCKING_EVERY,
        lr: float | None = None,
        momentum: float | None = None,
        comm_dtype: torch.dtype | str | None = None,
        timeout_s: float | None = None,
        shares: tuple[int, ...] = (),
        *,
        streaming: bool = False,
        fragments: int | Literal["auto"] = "auto",
        island_size: int = 1,
    ) -> None:
        every = parse_count("every", every)
        if fragments != "auto":
            fragments = parse_count("fragments", fragments)
        island_size = parse_count("island_size", island_size)
        _require_valid_outer_optimizer(lr, momentum)
        parsed_dtype = parse_comm_dtype(comm_dtype)

        if streaming:
            _require_streaming_arguments(module, every=every, comm_dtype=parsed_dtype, island_size=island_size)
        else:
            _require_blocking_arguments(comm_dtype, fragments=fragments, island_size=island_size)
            lr = _BLOCKING_RATES.lr if lr is None else lr
            momentum = _BLOCKING_RATES.momentum if momentum is None else momentum
        quantizes = not streaming and parsed_dtype in (torch.int8, "auto")

        settings = {
            "streaming": streaming,
            "every": every,
            "fragments": fragments,
            "island_size": island_size,
            "lr": None if lr is None else float(lr),
            "momentum": None if momentum is None else float(momentum),
            "int8": quantizes,
        }
        super().__init__(module, _weights_of(shares), timeout_s, settings)
        self.every = every
        self._mix_overwrites = streaming
        self._shares = shares
        self._lr = lr
        self._momentum = momentum
        self._quantizes = quantizes
        self._island: AllReduceDP | None = None
        self._backward_timer = BackwardTimer(self._device)  # Only an island uses it.

        self._stream: Stream | None = None
        if streaming:
            self._form_islands(island_size)
            exchange = FragmentExchange(self._device, self.island_size, timeout_s)
            exchange.weigh(self.weights)
            self._stream = Stream(exchange, fragments, lr, momentum)
        self._reset_outer_optimizer()

        if self._stream is not None:
            with blame(self.step, self._all_ranks):
                self._open_connections(self._stream.exchange.connect)
                self._stream.measure_link(self.traffic, timeout_s)
        elif self._quantizes:
            self._open_connections(self._connect)

    @property
    def fragments(self) -> int | None:
        """The current number of fragments. It is None without streaming, and until "auto" has chosen."""
        return None if self._stream is None else self._stream.n_fragments

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        model = self.module if self._island is None else self._island
        return model(*args, **kwargs)

    def no_sync(self) -> AbstractContextManager[None]:
        """Keep the gradients of the block's backward passes local. Without islands they always are."""
        return nullcontext() if self._island is None else self._island.no_sync()

    def mix(self) -> None:
        """With streaming, wait for the fragment in flight, and take its outer step. A collective.

        Raises a PeerError if a rank is lost, or does not respond within timeout_s.
        """
        self._begin_mix()
        if self._island is not None:
            self._island.mix()
        if self.step == 0:
            self._start_from_loaded_weights()

        if self._stream is not None:
            with record_function("gossip.mix"), blame(self.step, self._all_ranks):
                self._stream.finish_(self.step, self._backward_timer.ended)
        self._end_mix()

    def exchange(self) -> None:
        """Start sending a fragment or, without streaming, take the outer step if it is due. A collective."""
        self._begin_exchange()
        self._backward_timer.ended = None
        with record_function("gossip.exchange"):
            self._start()
        self._end_exchange()

    def wait(self) -> None:
        """Wait for the fragment in flight, if there is one. Its result stays valid for the next mix()."""
        if self._stream is not None:
            with blame(self.step, self._all_ranks):
                self._stream.exchange.wait()

    @contextmanager
    def averaged(self) -> Generator[None]:
        """Make the module hold the exact mean of all ranks' models inside the block. A collective."""
        with super().averaged():
            yield

        if self._stream is not None:
            self._stream.exclude_pause()

    def weigh(self, shares: tuple[int, ...]) -> None:
        """Weight every rank by its local batch size from now on."""
        self.weights = _weights_of(shares)
        self._shares = shares
        if self._stream is not None:
            self.wait()
            self._stream.exchange.weigh(self.weights)

    def in_flight(self) -> InFlight:
        """Return the step, the state of the outer optimizer and, with streaming, the error buffers."""
        state: InFlight = {**super().in_flight(), "outer": [self._global_parameters, self._velocities]}
        if self._stream is not None:
            state |= self._stream.state(self.step)
        if self.island_size > 1:
            state["is_per_rank"] = True
        return state

    @torch.no_grad()
    def resume_exchange(self, in_flight: InFlight) -> None:
        """Restore the outer optimizer and, with streaming, restart the exchange that was in flight. A collective.

        Its state is missing if all ranks start from the mean of a checkpoint. It then starts from those parameters,
        without momentum.
        """
        with blame(self.step, self._all_ranks):
            if self._stream is not None:
                self._stream.exchange.drop()
            super().resume_exchange(in_flight)

            saved_parameters, saved_velocities = in_flight.get("outer", (self._flat, None))
            restore_(self._global_parameters, saved_parameters)
            restore_(self._velocities, saved_velocities)
            if self._stream is not None:
                self._stream.resume(in_flight)
            elif in_flight.get("members_changed"):  # Some survivors may have finished an outer step, and others not.
                self._mean_over_workers_([*self._global_parameters, *self._velocities])

    def _form_islands(self, island_size: int) -> None:
        """Make islands of this size, or take the ranks of the module's own DDP for one. A collective."""
        if island_size == 1:
            self.island_size = _size_of_ddp_groups(self.module)
            return

        self.island_size = island_size
        island = join_island(self.module, island_size, self._device, self._timeout_s)
        island.after_last_gradient(self._backward_timer.stop)
        island.traffic = self.traffic
        object.__setattr__(self, "_island", island)  # It wraps the same module, so it must not become a submodule.

    def _has_exchange_in_flight(self) -> bool:
        return self._stream is not None

    def _reset_outer_optimizer(self) -> None:
        """Start from this rank's parameters, without momentum."""
        self._global_parameters = [x_i.to(self._outer_dtype(x_i), copy=True) for x_i in self._flat]  # z
        self._velocities = [torch.zeros_like(z) for z in self._global_parameters]  # v
        outer_buffers = [self._global_parameters, self._velocities]

        if self._stream is not None:
            self._stream.lay_out(
                list(self._layout),
                buffers=self._flat,
                global_parameters=self._global_parameters,
                velocities=self._velocities,
            )
            outer_buffers.append(self._stream.exchange.errors)

        # Each parameter's part of these buffers, for the case that their layout changes.
        self._outer_state: dict[Tensor, list[Tensor]] = {}
        for index, x_i in enumerate(self._flat):
            for p, span in find_spans(x_i, self._layout).items():
                self._outer_state[p] = [buffers[index][span] for buffers in outer_buffers]

    def _outer_dtype(self, x_i: Tensor) -> torch.dtype:
        """Return the dtype of z and v. With streaming, an outer step is often too small for 16 bits."""
        return x_i.dtype if self._stream is None else torch.promote_types(x_i.dtype, torch.float32)

    def _start_from_loaded_weights(self) -> None:
        """Make the parameters the global ones, since the loop may have loaded others after wrapping. A collective."""
        for z, x_i in zip(self._global_parameters, self._flat, strict=True):
            z.copy_(x_i)
        self._mean_over_workers_(self._global_parameters, "in the first mix()")  # only a checksum, if they agree

    def _buffers_changed(self) -> None:
        """Move the outer optimizer's state to the new layout. A parameter that joins starts from the ranks' mean."""
        old_state = self._outer_state
        self._reset_outer_optimizer()

        joined = []
        for p, (z, *others) in self._outer_state.items():
            if p in old_state:
                restore_([z, *others], old_state[p])
            else:
                joined.append(z)
        self._mean_over_workers_(joined)

    @torch.no_grad()
    def _start(self) -> None:
        """Start or take the outer step that is due. Like DecentDP._start, it is there for subclasses to override."""
        if self._stream is not None:
            with blame(self.step, self._all_ranks):
                self._stream.start(self.step)
        elif self.step % self.every == 0:
            self._take_blocking_step()

    # The rest is for blocking DiLoCo.

    def _take_blocking_step(self) -> None:
        assert self._lr is not None
        assert self._momentum is not None
        changes = [z - x_i for z, x_i in zip(self._global_parameters, self._flat, strict=True)]
        mean_changes = self._average(changes)

        for z, x_i, v, d in zip(self._global_parameters, self._flat, self._velocities, mean_changes, strict=True):
            v.mul_(self._momentum).add_(d)
            nesterov_step = d.add_(v, alpha=self._momentum)
            z.sub_(nesterov_step, alpha=self._lr)
            x_i.copy_(z)
        self.last_change = mark(self._device)

    def _average(self, changes: list[Tensor]) -> list[Tensor]:
        """Return the weighted means of the changes over all ranks, which may overwrite them. A collective."""
        # Copying from the host blocks until the GPU is idle, so it must not happen behind a collective.
        on_cuda = self._device.type == "cuda"
        exact_weights = torch.tensor(self.weights, dtype=torch.float64, device="cpu")
        weights = {d.dtype: exact_weights.to(d.dtype).to(self._device, non_blocking=on_cuda) for d in changes}

        # The host is about to wait anyway. Let the queued compute finish first, so that it is not timed as waiting.
        wait_for_collectives(self._device, self._timeout_s)
        start_s = time.perf_counter()

        if self._quantizes:
            with blame(self.step, self._all_ranks):
                means = [
                    torch.cat([self._mean_in_int8(piece, weights[d.dtype]) for piece in d.split(SCRATCH_NUMEL)])
                    for d in changes
                ]
        else:
            means = changes
            self._mean_over_workers_(means, "in the outer step")
            self.traffic.count_all_reduce(sum(d.nbytes for d in changes), dist.get_world_size())

        self.traffic.wait_s += time.perf_counter() - start_s
        return means

    def _mean_in_int8(self, x: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted mean of a 1-D tensor over all ranks. A collective.

        Each rank averages one shard in float32, so only what is sent gets rounded, not the partial sums.
        """
        n = dist.get_world_size()
        codec = AbsmaxInt8()
        via = transport_device(x.device)
        encoded = codec.encode(pad(x, (0, -x.numel() % (n * GROUP)))).to(via)

        # Collect this rank's shard from every rank, and average it.
        received = torch.empty_like(encoded)
        wait_for_work(dist.all_to_all_single(received, encoded, async_op=True), via, self._timeout_s)
        shards = codec.decode(received.to(x.device)).view(n, -1)  # (n, shard size)
        mean_shard = (shards * weights[:, None]).mean(0)

        # Distribute the averaged shards.
        gather = dist.all_gather([*encoded.chunk(n)], codec.encode(mean_shard).to(via), async_op=True)
        wait_for_work(gather, via, self._timeout_s)

        self.traffic.count_all_reduce(encoded.nbytes, n)
        return codec.decode(encoded.to(x.device))[: x.numel()]

    def _connect(self) -> None:
        """Open the all-to-all's connections now, under a timeout. NCCL would do it in the first outer step."""
        zeros = torch.zeros(dist.get_world_size(), dtype=torch.int8, device=transport_device(self._device))
        wait_for_work(dist.all_to_all_single(zeros.clone(), zeros, async_op=True), zeros.device, self._timeout_s)


def _require_valid_outer_optimizer(lr: object, momentum: object) -> None:
    if lr is not None and not (isinstance(lr, Real) and 0 < float(lr) < math.inf):
        raise ValueError(f"lr = {lr!r} must be a positive number, such as 0.7")
    if momentum is not None and not (isinstance(momentum, Real) and 0 <= float(momentum) < 1):
        raise ValueError(f"momentum = {momentum!r} must be at least 0 and less than 1")


def _require_blocking_arguments(comm_dtype: torch.dtype | str | None, *, fragments: object, island_size: int) -> None:
    if fragments != "auto":
        raise ValueError(f"fragments = {fragments} needs streaming=True")
    if island_size > 1:
        raise ValueError(f"island_size = {island_size} needs streaming=True: or wrap a DDP over each node")
    if parse_comm_dtype(comm_dtype) not in (None, torch.float32, torch.int8, "auto"):
        warn_on_rank_0(f'DiLoCo cannot send {comm_dtype}, and sends the changes as they are: "int8" quantizes them')


def _require_streaming_arguments(module: nn.Module, *, every: int, comm_dtype: CommDtype, island_size: int) -> None:
    if every != _BLOCKING_EVERY:
        raise ValueError(f"every = {every} does not apply with streaming=True: pass fragments={every} instead")
    if comm_dtype not in (None, "auto"):
        raise ValueError(f"comm_dtype = {comm_dtype} does not apply with streaming=True, which sends two bits: omit it")
    if dist.get_world_size() % island_size:
        raise ValueError(f"island_size = {island_size} must divide the number of ranks, {dist.get_world_size()}")
    if island_size > 1 and isinstance(module, nn.parallel.DistributedDataParallel):
        raise ValueError(f"island_size = {island_size} would add a second DDP to the module's own: omit it")


def _size_of_ddp_groups(module: nn.Module) -> int:
    """Return k if every k consecutive ranks share the module's DDP, and otherwise 1. A collective."""
    is_ddp = isinstance(module, nn.parallel.DistributedDataParallel)
    ranks = dist.get_process_group_ranks(module.process_group) if is_ddp else [dist.get_rank()]
    groups = World.from_env().all_gather(ranks)

    k = len(groups[0])
    are_islands = all(group == [rank // k * k + i for i in range(k)] for rank, group in enumerate(groups))
    return k if are_islands else 1


def _weights_of(shares: tuple[int, ...]) -> list[float]:
    """Return the ranks' batch sizes, scaled to a mean of 1."""
    require_valid_shares(shares, dist.get_world_size())
    batch_sizes = np.array(shares or [1.0] * dist.get_world_size(), dtype=np.float64)
    return (batch_sizes / batch_sizes.mean()).tolist()
