"""Blocking DiLoCo's mean change: of all parameters at once, in every H-th step, while all ranks wait."""

import time

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import pad

from decent.backend import InFlight, Traffic
from decent.codecs.int8 import GROUP, AbsmaxInt8
from decent.diloco.arguments import Arguments
from decent.diloco.mean import Change, MeanChange
from decent.diloco.rates import BLOCKING_RATES, OuterRates
from decent.diloco.state import OuterState
from decent.ranks.detection.liveness import blame_all
from decent.ranks.groups import transport_device
from decent.ranks.waiting import wait_for_collectives, wait_for_work
from decent.replica.averager import Averager
from decent.replica.base import SCRATCH_NUMEL


class BlockingMean(MeanChange):
    """Averages with an all-reduce, or in int8. Creating it is a collective."""

    def __init__(self, outer: OuterState, averager: Averager, args: Arguments, *, traffic: Traffic) -> None:
        self._every = args.every
        self._outer = outer
        self._averager = averager
        self._sends_int8 = args.int8
        self._traffic = traffic
        self._device = averager.device
        self._timeout_s = averager.timeout_s
        if args.int8:
            averager.open_connections(self._connect)

    def default_rates(self, step: int) -> OuterRates:
        return BLOCKING_RATES

    @torch.no_grad()
    def start(self, step: int) -> list[Change]:
        if step % self._every != 0:
            return []

        changes = [z - x_i for z, x_i in zip(self._outer.z, self._outer.x, strict=True)]
        with blame_all(step):
            means = self._average(changes, step)

        # The outer step needs a temporary copy of each change, so the buffers are returned in pieces.
        pieces = []
        for index, d in enumerate(means):
            for start in range(0, len(d), SCRATCH_NUMEL):
                span = slice(start, start + SCRATCH_NUMEL)
                pieces.append(Change(index, span, d[span], self._outer.small[index].within(span)))
        return pieces

    def resume(self, in_flight: InFlight) -> None:
        if in_flight.get("members_changed"):  # Some survivors may have finished an outer step, and others not.
            self._averager.mean_([*self._outer.z, *self._outer.v], "resuming")

    def _average(self, changes: list[Tensor], step: int) -> list[Tensor]:
        """Return the weighted means of the changes over all ranks, which may overwrite them. A collective."""
        # Copying from the host blocks until the GPU is idle, so it must not happen behind a collective.
        on_cuda = self._device.type == "cuda"
        exact_weights = torch.tensor(self._averager.weights, dtype=torch.float64, device="cpu")
        weights = {d.dtype: exact_weights.to(d.dtype).to(self._device, non_blocking=on_cuda) for d in changes}

        # The host is about to wait anyway. Let the queued compute finish first, so that it is not timed as waiting.
        wait_for_collectives(self._device, self._timeout_s)
        start_s = time.perf_counter()

        if self._sends_int8:
            means = self._average_in_int8(changes, weights, step)
        else:
            means = changes
            self._mean_exactly_(means, step)

        self._traffic.wait_s += time.perf_counter() - start_s
        return means

    def _mean_exactly_(self, tensors: list[Tensor], step: int) -> None:
        """Replace each tensor with its weighted mean over all ranks, without quantization. A collective."""
        self._averager.mean_(tensors, f"in the outer step after step {step}")
        self._traffic.count_all_reduce(sum(tensor.nbytes for tensor in tensors), dist.get_world_size())

    def _average_in_int8(self, changes: list[Tensor], weights: dict[torch.dtype, Tensor], step: int) -> list[Tensor]:
        """Return the weighted means, of which only the small tensors' are exact. A collective."""
        means = []
        for d, small in zip(changes, self._outer.small, strict=True):
            positions = small.within(slice(0, len(d)))
            mean = torch.cat([self._mean_in_int8(piece, weights[d.dtype]) for piece in d.split(SCRATCH_NUMEL)])

            if positions is not None:
                exact = d.index_select(0, positions)
                self._mean_exactly_([exact], step)
                mean.index_copy_(0, positions, exact)
            means.append(mean)
        return means

    def _mean_in_int8(self, x: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted mean of a 1-D tensor over all ranks. A collective.

        Each rank averages one shard in float32, so only what is sent gets rounded, not the partial sums.
        """
        n = dist.get_world_size()
        codec = AbsmaxInt8()
        encoded = codec.encode(pad(x, (0, -x.numel() % (n * GROUP))))
        if n == 1:  # It rounds twice as below, but nothing leaves its device.
            return codec.decode(codec.encode(codec.decode(encoded)))[: x.numel()]

        via = transport_device(x.device)
        encoded = encoded.to(via)

        # Collect this rank's shard from every rank, and average it.
        received = torch.empty_like(encoded)
        wait_for_work(dist.all_to_all_single(received, encoded, async_op=True), via, self._timeout_s)
        shards = codec.decode(received.to(x.device)).view(n, -1)  # (n, shard size)
        mean_shard = (shards * weights[:, None]).mean(0)

        # Distribute the averaged shards.
        gather = dist.all_gather([*encoded.chunk(n)], codec.encode(mean_shard).to(via), async_op=True)
        wait_for_work(gather, via, self._timeout_s)

        self._traffic.count_all_reduce(encoded.nbytes, n)
        return codec.decode(encoded.to(x.device))[: x.numel()]

    def _connect(self) -> None:
        """Open the all-to-all's connections now, under a timeout. NCCL would do it in the first outer step."""
        zeros = torch.zeros(dist.get_world_size(), dtype=torch.int8, device=transport_device(self._device))
        wait_for_work(dist.all_to_all_single(zeros.clone(), zeros, async_op=True), zeros.device, self._timeout_s)
