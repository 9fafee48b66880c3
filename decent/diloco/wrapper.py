"""DiLoCo: ranks train independently, and the global parameters z move along the mean of their changes.

This is algorithm 1 of Douillard et al. 2023, "DiLoCo: Distributed Low-Communication Training of Language Models"
(arXiv 2311.08105), with Nesterov momentum as the outer optimizer. With rank i's parameters x_i, the outer step is

    d <- mean of z - x_i over the ranks, weighted by their batch sizes
    v <- mu v + d
    z <- z - lr (d + mu v);    x_i <- z

Between two outer steps, a rank trains its x_i with its own, inner optimizer. The two variants differ only in when d
arrives, and for which parameters.

Blocking DiLoCo (blocking.py) averages all parameters in every H-th exchange(), while all ranks wait.

Streaming DiLoCo (streaming/; Douillard et al. 2025, arXiv 2501.18512) splits the parameters into H fragments. In every
step, it averages one fragment in the background, in two bits per value with error feedback:

    for each step t:
        loss.backward()             g_i  gradient at x_i
        model.mix()                 the outer step for the fragment whose d arrived during forward and backward
        optimizer.step()            x_i <- x_i + update(g_i)
        model.exchange()            start computing d for fragment t mod H

    training     forward, backward | mix, step | forward, backward | mix, step | forward, backward | mix, step
    background                                 └─ d of fragment 1 ─┘           └─ d of fragment 2 ─┘

All ranks get the same d, so they all hold the same z and v. By default, both variants exempt small tensors, such as
gains and biases, on which the outer step would overshoot: their d is exact, and z <- z - d (small.py).
"""

from collections.abc import Mapping
from typing import Literal

import torch
from torch import Tensor, nn

from decent.backend import InFlight
from decent.diloco.arguments import DEFAULT_EVERY, parse_arguments, size_of_ddp_groups, weights_of
from decent.diloco.blocking import BlockingMean
from decent.diloco.mean import Change, MeanChange
from decent.diloco.rates import OuterRates
from decent.diloco.state import OuterState
from decent.diloco.streaming.stream import StreamingMean
from decent.ranks.connection import Connection
from decent.ranks.waiting import mark
from decent.replica.base import Replica
from decent.replica.flat import find_views
from decent.replica.wrapping import require_wrappable


@torch.no_grad()
def outer_step_(outer: OuterState, changes: list[Change], rates: OuterRates) -> None:
    """Move z along the mean changes with Nesterov momentum, and set x_i to the new z."""
    lr, mu = rates

    # z must be bitwise identical on any hardware, so no call takes an `alpha`, which might fuse two roundings.
    for buffer_index, span, d, small in changes:
        x_i, z, v = outer.views_of(buffer_index, span)
        v.mul_(mu).add_(d)
        step = (v * mu).add_(d).mul_(lr)

        if small is not None:  # Small tensors move to the plain mean, as if lr were 1 and mu were 0.
            v.index_fill_(0, small, 0)
            step.index_copy_(0, small, d.index_select(0, small))

        z.sub_(step)
        x_i.copy_(z)
    outer.clear_padding_()


class DiLoCo(Replica):
    """Wraps a module for DiLoCo. All ranks start with rank 0's parameters and buffers.

    The module may be a DistributedDataParallel over the ranks of one node, which then acts as one worker.

    Args:
        every: blocking only: the number of steps between two outer steps, H.
        lr, momentum: the outer optimizer's settings. With 1 and 0 the method is local SGD. None means 0.7 and 0.5 or,
            with streaming, values that suit the numbers of workers and fragments.
        comm_dtype: blocking only: "int8", torch.int8 or "auto" quantizes the changes. None or float32 does not.
        timeout_s: how long to wait for a rank that does not respond. None means PyTorch's default.
        shares: every rank's local batch size, if they differ.
        streaming: send one fragment in every step, in the background and in two bits per value.
        fragments: streaming only: the number of fragments, H. "auto" keeps it at the smallest value with which
            communication overlaps with compute.
        island_size: streaming only: this many consecutive ranks all-reduce their gradients as in DDP, and act as one
            worker.
        connection: the slowest link between the nodes, if it has been measured. "auto" then needs no probe of its own.
        exempt_small: vectors and tensors of under 1,024 values move to the exact mean, without lr and momentum. False
            treats all tensors alike, as the papers do.
        find_unused_parameters: as in DDP, for islands whose steps skip some parameters. Without islands, a step
            may always skip parameters.
    """

    def __init__(
        self,
        module: nn.Module,
        every: int = DEFAULT_EVERY,
        lr: float | None = None,
        momentum: float | None = None,
        comm_dtype: torch.dtype | str | None = None,
        timeout_s: float | None = None,
        shares: tuple[int, ...] = (),
        *,
        streaming: bool = False,
        fragments: int | Literal["auto"] = "auto",
        island_size: int = 1,
        connection: Connection | None = None,
        exempt_small: bool = True,
        find_unused_parameters: bool = False,
    ) -> None:
        require_wrappable(module, timeout_s)
        args = parse_arguments(
            module,
            every=every,
            lr=lr,
            momentum=momentum,
            comm_dtype=comm_dtype,
            streaming=streaming,
            fragments=fragments,
            island_size=island_size,
            exempt_small=exempt_small,
            find_unused_parameters=find_unused_parameters,
        )
        super().__init__(module, weights_of(shares), timeout_s, args._asdict())
        self.traffic.is_counted = True
        self.streaming = streaming
        self.rounds_state_for_newcomers = streaming
        self._mix_overwrites = streaming
        self._args = args

        self._outer = OuterState(self._layout, streaming=streaming, exempt_small=args.exempt_small)
        with self._blame_peers():
            self._mean = self._build_mean(connection)

    def mix(self) -> None:
        """With streaming, take the outer step on what has arrived during forward and backward. A collective.

        Raises a PeerError if a rank is lost, or does not respond within timeout_s.
        """
        with self._mixing():
            if self.step == 0:
                self._start_from_loaded_weights()
            changes = self._mean.finish(self.step, self._backward_timer.ended)  # Blocking DiLoCo returns no changes.
            self._apply_(changes)

    def exchange(self) -> None:
        """Start averaging the changes that are due. Without streaming, also take their outer step. A collective."""
        with self._exchanging():  # _exchanging() increments self.step.
            self._start()

    def _start(self) -> None:
        """Do the work of exchange(). Like DecentDP._start, this is there for subclasses to override."""
        changes = self._mean.start(self.step)  # Only blocking DiLoCo returns changes here.
        self._apply_(changes)

    def _apply_(self, changes: list[Change]) -> None:
        if changes:
            rates = self._mean.default_rates(self.step).unless_given(self._args.lr, self._args.momentum)
            outer_step_(self._outer, changes, rates)
            self.last_change = mark(self._device)

    @property
    def fragments(self) -> int | None:
        """The current number of fragments. It is None without streaming, and until "auto" has chosen."""
        return self._mean.fragments

    @property
    def every(self) -> int:
        """The number of steps between two outer steps of blocking DiLoCo."""
        return self._args.every

    def wait(self) -> None:
        """Wait for the fragment in flight, if there is one. Its result stays valid for the next mix()."""
        self._mean.wait(self.step)

    def weigh(self, shares: tuple[int, ...]) -> None:
        """Weight every rank by its local batch size from now on."""
        self.wait()
        self.weights = weights_of(shares)
        self._mean.weigh(self.weights)

    # Saving and resuming.

    def in_flight(self) -> InFlight:
        """Return the step, z and v, and with streaming the error buffers."""
        return {**super().in_flight(), "outer": [self._outer.z, self._outer.v], **self._mean.state(self.step)}

    def resume_exchange(self, in_flight: InFlight) -> None:
        """Restore z and v and, with streaming, restart the exchange that was in flight. A collective.

        If z and v were not saved, z starts from the parameters that have been loaded, and v from zero.
        """
        with self._blame_peers():
            self._mean.drop()
            super().resume_exchange(in_flight)
            self._outer.load_(in_flight.get("outer"))
            self._mean.resume(in_flight)

    def weights_for_newcomer(self, in_flight: InFlight) -> Mapping[Tensor, Tensor]:
        """Return each parameter's part of z. A machine that joins starts from z, so one transfer gives x_i and z."""
        if "outer" not in in_flight:
            return {}
        z, _ = in_flight["outer"]
        return find_views(list(self._layout), z)

    # Setup, and the hooks that the base class, Replica, calls.

    def _build_mean(self, connection: Connection | None) -> MeanChange:
        """Return the object that computes d, for blocking or for streaming DiLoCo. A collective."""
        args = self._args
        if not args.streaming:
            return BlockingMean(self._outer, self._averager, args, traffic=self.traffic)

        self._form_islands(args.island_size, find_unused_parameters=args.find_unused_parameters)
        if args.island_size == 1:  # If the module is already wrapped in DDP, the ranks of that DDP form an island.
            self.island_size = size_of_ddp_groups(self.module)
            args = args._replace(island_size=self.island_size)
        return StreamingMean(self._outer, self._averager, args, traffic=self.traffic, connection=connection)

    def _start_from_loaded_weights(self) -> None:
        """Set z to the ranks' mean parameters, since the loop may have loaded weights after wrapping. A collective."""
        for z, x_i in zip(self._outer.z, self._outer.x, strict=True):
            z.copy_(x_i)
        self._mean_over_workers_(self._outer.z, "in the first mix()")  # Ranks that agree send only a checksum.

    def _has_exchange_in_flight(self) -> bool:
        return self.streaming

    def _global_buffers(self) -> list[Tensor]:
        return self._outer.z

    def exclude_pause(self) -> None:
        self._mean.exclude_pause()

    def _buffers_changed(self) -> None:
        """Move the state into the new flat buffers. A newly unfrozen parameter's z starts from the ranks' mean."""
        joined = self._outer.follow_layout()
        self._mean.follow_layout()
        self._mean_over_workers_(joined)
