"""DiLoCo: ranks train independently, and every H steps all of them move along the mean of their changes.

This is algorithm 1 of Douillard et al. 2023, "DiLoCo: Distributed Low-Communication Training of Language Models"
(arXiv 2311.08105), with Nesterov momentum as the outer optimizer:

    for each step:                  x_i  parameters of rank i;  x  global parameters after the last outer step
        loss.backward()             g_i  gradient at x_i
        model.mix()                 nothing: no exchange is in flight
        optimizer.step()            x_i <- x_i + update(g_i)
        model.exchange()            in every H-th step, the outer step:
                                        d <- mean of x - x_i over the ranks, weighted by their batch sizes
                                        v <- mu v + d
                                        x <- x - lr (d + mu v);  x_i <- x

An outer step does not overlap with compute. The other steps do not communicate, except that the first one checks
that all ranks start from the same x.
"""

import math
import time
from numbers import Integral, Real

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.profiler import record_function

from decent.backend import InFlight
from decent.background import mark, wait_for_collectives
from decent.codes import GROUP, AbsmaxInt8, parse_comm_dtype
from decent.ranks.groups import transport_device
from decent.ranks.liveness import blame
from decent.ranks.waiting import wait_for_work
from decent.ranks.world import World
from decent.replica import SCRATCH_NUMEL, Replica
from decent.wrapping import require_valid_shares


class DiLoCo(Replica):
    """Wraps a module for DiLoCo. All ranks start with rank 0's parameters and buffers.

    Args:
        every: the number of steps between two outer steps, H.
        lr, momentum: of the outer optimizer. With 1 and 0 the method is local SGD.
        comm_dtype: "int8", torch.int8 or "auto" quantizes the changes. None or float32 sends them as they are.
        timeout_s: how long to wait for a rank that does not respond. None means PyTorch's default.
        shares: every rank's local batch size, if they differ.
    """

    def __init__(
        self,
        module: nn.Module,
        every: int = 30,
        lr: float = 0.7,
        momentum: float = 0.5,
        comm_dtype: torch.dtype | str | None = None,
        timeout_s: float | None = None,
        shares: tuple[int, ...] = (),
    ) -> None:
        _require_valid_outer_optimizer(every, lr, momentum)
        parsed_dtype = parse_comm_dtype(comm_dtype)
        quantizes = parsed_dtype in (torch.int8, "auto")
        if not quantizes and parsed_dtype not in (None, torch.float32):
            raise ValueError(f'DiLoCo cannot send {comm_dtype}: use "int8", or "float32" for no quantization')

        settings = {"every": every, "lr": float(lr), "momentum": float(momentum), "int8": quantizes}
        super().__init__(module, _weights_of(shares), timeout_s, settings)
        self.every = every
        self._lr = lr
        self._momentum = momentum
        self._quantizes = quantizes
        self._reset_outer_optimizer()

        if self._quantizes:
            World.from_env().run_with_timeout(self._connect, timeout_s)

    def mix(self) -> None:
        """Check the order of the calls. There is nothing to mix. The first call is a collective."""
        self._begin_mix()
        if self.step == 0:
            self._start_from_loaded_weights()
        self._end_mix()

    def exchange(self) -> None:
        """Count the step, and take the outer step if it is due. A collective."""
        self._begin_exchange()
        with record_function("gossip.exchange"):
            self._start()
        self._end_exchange()

    def weigh(self, shares: tuple[int, ...]) -> None:
        """Weight every rank by its local batch size from now on."""
        self.weights = _weights_of(shares)

    def in_flight(self) -> InFlight:
        """Return the step and the state of the outer optimizer."""
        return {**super().in_flight(), "outer": [self._global_parameters, self._velocities]}

    @torch.no_grad()
    def resume_exchange(self, in_flight: InFlight) -> None:
        """Restore the outer optimizer.

        Its state is missing after the number of ranks has changed. All ranks then hold the same parameters, and the
        outer optimizer starts from those, without momentum.
        """
        super().resume_exchange(in_flight)

        if "outer" in in_flight:
            saved_parameters, saved_velocities = in_flight["outer"]
        else:
            saved_parameters = self._flat
            saved_velocities = [torch.zeros_like(v) for v in self._velocities]

        for x, saved in zip(self._global_parameters, saved_parameters, strict=True):
            x.copy_(saved)
        for v, saved in zip(self._velocities, saved_velocities, strict=True):
            v.copy_(saved)

    def _reset_outer_optimizer(self) -> None:
        """Start from this rank's parameters, without momentum."""
        self._global_parameters = [buffer.clone() for buffer in self._flat]  # x
        self._velocities = [torch.zeros_like(buffer) for buffer in self._flat]  # v

        # Each parameter's share of x and v, for the case that the layout of the buffers changes.
        self._outer_state: dict[nn.Parameter, tuple[Tensor, Tensor]] = {}
        for x, v in zip(self._global_parameters, self._velocities, strict=True):
            for p in self._exchanged_parameters():
                if p.dtype == x.dtype:
                    span = slice(p.storage_offset(), p.storage_offset() + p.numel())
                    self._outer_state[p] = (x[span], v[span])

    def _start_from_loaded_weights(self) -> None:
        """Make the parameters the global ones, since the loop may have loaded others after wrapping. A collective."""
        for x, x_i in zip(self._global_parameters, self._flat, strict=True):
            x.copy_(x_i)
        self._mean_over_workers_(self._global_parameters, "in the first mix()")  # only a checksum, if they agree

    def _buffers_changed(self) -> None:
        """Move the outer optimizer's state to the new layout. A parameter that joins starts from the ranks' mean."""
        old_state = self._outer_state
        self._reset_outer_optimizer()

        joined = []
        for p, (x, v) in self._outer_state.items():
            if p in old_state:
                old_x, old_v = old_state[p]
                x.copy_(old_x)
                v.copy_(old_v)
            else:
                joined.append(x)
        self._mean_over_workers_(joined)

    @torch.no_grad()
    def _start(self) -> None:
        """Take the outer step if it is due. Like DecentDP._start, this is the method for subclasses to override."""
        if self.step % self.every != 0:
            return

        changes = [x - x_i for x, x_i in zip(self._global_parameters, self._flat, strict=True)]
        mean_changes = self._average(changes)

        for x, x_i, v, d in zip(self._global_parameters, self._flat, self._velocities, mean_changes, strict=True):
            v.mul_(self._momentum).add_(d)
            nesterov_step = d.add_(v, alpha=self._momentum)
            x.sub_(nesterov_step, alpha=self._lr)
            x_i.copy_(x)
        self.last_change = mark(self._device)

    def _average(self, changes: list[Tensor]) -> list[Tensor]:
        """Return the weighted means of the changes over all ranks, which may overwrite them. A collective."""
        # Copying from the host blocks until the GPU is idle, so it must not happen behind a collective.
        on_cuda = self._device.type == "cuda"
        exact_weights = torch.tensor(self.weights, dtype=torch.float64)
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


def _require_valid_outer_optimizer(every: object, lr: object, momentum: object) -> None:
    if not (isinstance(every, Integral) and int(every) >= 1):
        raise ValueError(f"every = {every!r} must be at least 1, and an integer")
    if not (isinstance(lr, Real) and 0 < float(lr) < math.inf):
        raise ValueError(f"lr = {lr!r} must be a positive number, such as 0.7")
    if not (isinstance(momentum, Real) and 0 <= float(momentum) < 1):
        raise ValueError(f"momentum = {momentum!r} must be at least 0 and less than 1")


def _weights_of(shares: tuple[int, ...]) -> list[float]:
    """Return the ranks' batch sizes, scaled to a mean of 1."""
    require_valid_shares(shares, dist.get_world_size())
    batch_sizes = np.array(shares or [1.0] * dist.get_world_size(), dtype=np.float64)
    return (batch_sizes / batch_sizes.mean()).tolist()
