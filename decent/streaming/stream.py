"""The steps of streaming DiLoCo on one rank: starting a fragment's exchange, and taking the outer step on its result.

decent/diloco.py has the formulas and the timeline. This file adds the choice of the number of fragments, and resuming.
"""

from collections.abc import Collection, Sequence
from typing import Literal

import torch
from torch import Tensor

from decent.backend import InFlight, Traffic
from decent.gossip.autotune import FragmentTuner
from decent.gossip.background import Instant
from decent.gossip.link_speed import Sent
from decent.ranks.world import World
from decent.replica.flat import find_padding, find_spans
from decent.streaming.exchange import FragmentExchange
from decent.streaming.plan import OuterRates, default_outer_rates
from decent.streaming.repair import resend_differing_

_NO_STATE = -1  # in place of the step at which a rank has saved z


class Stream:
    """Keeps the global parameters z moving, one fragment per step. All ranks call its methods together.

    Call lay_out() and then measure_link() first.

    Args:
        lr, momentum: of the outer optimizer. None follows the numbers of workers and fragments.
    """

    def __init__(
        self, exchange: FragmentExchange, fragments: int | Literal["auto"], lr: float | None, momentum: float | None
    ) -> None:
        self.exchange = exchange
        self._lr = lr
        self._momentum = momentum

        # With "auto", the number of fragments is None while the first choice is being measured.
        self._tuner: FragmentTuner | None = None
        self.n_fragments = None if fragments == "auto" else fragments
        if fragments == "auto" and exchange.n_workers == 1:
            self.n_fragments = 1

    def lay_out(
        self,
        parameters: Collection[Tensor],
        *,
        buffers: list[Tensor],
        global_parameters: list[Tensor],
        velocities: list[Tensor],
    ) -> None:
        """Use these flat buffers of x_i, z and v from now on. The error buffers start from zero."""
        self._buffers = buffers
        self._global_parameters = global_parameters
        self._velocities = velocities
        self._padding = [find_padding(buffer, parameters) for buffer in buffers]

        sizes = [max((span.stop for span in find_spans(x, parameters).values()), default=0) for x in buffers]
        self.exchange.lay_out(buffers, global_parameters, sizes)

    def measure_link(self, traffic: Traffic, timeout_s: float | None) -> None:
        """Prepare the choice of "auto", if that is needed, and count all later traffic in `traffic`."""
        if self.n_fragments is None:
            self._tuner = FragmentTuner(self.exchange, timeout_s)
        self.exchange.traffic = traffic

    @property
    def rates(self) -> OuterRates:
        """The learning rate and the momentum of the next outer step."""
        default = default_outer_rates(self.exchange.n_workers, self.n_fragments or 1)
        lr = default.lr if self._lr is None else self._lr
        momentum = default.momentum if self._momentum is None else self._momentum
        return OuterRates(lr, momentum)

    def start(self, step: int) -> None:
        """Start the exchange that follows step number `step`, and return at once."""
        if self._tuner is not None:
            if self.n_fragments is None:
                self._tuner.pace.begin()  # Time the next step's compute alone.
                return
            self.n_fragments = self._tuner.adapt(self.n_fragments)

        assert self.n_fragments is not None
        self.exchange.start(step, self.n_fragments)
        if self._tuner is not None:
            self._tuner.exchange_started(Sent(round_=0, fraction=self.exchange.share_in_flight))

    @torch.no_grad()
    def finish_(self, step: int, backward_ended: Instant | None) -> None:
        """Wait for the exchange in flight, take the outer step on its fragment, and continue from the result."""
        if backward_ended is not None:
            self.exchange.traffic.wait_s += self.exchange.wait(backward_ended)
        if self._tuner is not None and self._tuner.pace.is_timing:
            self.n_fragments = self._tuner.choose()
            self.start(step)  # This makes up for the exchange that was left out.
        elif self._tuner is not None:
            self._tuner.compute_ended(backward_ended)

        lr, mu = self.rates
        for chunk, d in self.exchange.finish():
            x_i, z, v = (chunk.of(buffers) for buffers in (self._buffers, self._global_parameters, self._velocities))

            # z must be bitwise identical on any hardware, so no call takes an `alpha`, which might fuse two roundings.
            if mu > 0:
                v.mul_(mu).add_(d)
                d.add_(v * mu)
            z.sub_(d.mul_(lr))
            x_i.copy_(z)

        # The codec has no level for zero, so it moves the padding, which a module's state_dict does not hold.
        for x_i, z, padding in zip(self._buffers, self._global_parameters, self._padding, strict=True):
            x_i.index_fill_(0, padding, 0)
            z.index_fill_(0, padding, 0)

    def exclude_pause(self) -> None:
        """Note that training has paused, as for an evaluation, which must not be timed as compute."""
        if self._tuner is not None and self._tuner.pace.is_timing:
            self._tuner.pace.begin()

    # Saving and resuming.

    def state(self, step: int) -> InFlight:
        """Return the state from before the exchange in flight, besides z and v. It never waits for that exchange."""
        return {
            "gossip_every": self.n_fragments,
            "outer_step": step,
            "errors": self.exchange.errors,
            "owner_errors": self.exchange.owner_errors,
        }

    @torch.no_grad()
    def resume(self, in_flight: InFlight) -> None:
        """Continue from a state whose x_i, z and v have been loaded, and repeat its exchange. A collective."""
        members_changed = in_flight.get("members_changed", False)
        restore_(self.exchange.errors, in_flight.get("errors"))
        restore_(self.exchange.owner_errors, None if members_changed else in_flight.get("owner_errors"))

        # The rank that has come furthest is the source of all that the ranks share. A newcomer has saved no z.
        saved_step = in_flight.get("outer_step", 0) if "outer" in in_flight else _NO_STATE
        per_rank = World.from_env().all_gather((saved_step, in_flight.get("gossip_every")))
        saved_steps = [step for step, _ in per_rank]
        source = saved_steps.index(max(saved_steps))
        _, saved_fragments = per_rank[source]

        if _NO_STATE in saved_steps and saved_steps[source] != _NO_STATE:
            self._round_like_newcomers_()
        self._repair_(source, saved_fragments or 1)

        if self._tuner is not None:
            self._tuner.forget()
            self.n_fragments = None
            if saved_fragments is not None and not in_flight.get("has_newcomers"):
                self.n_fragments = self._tuner.keep(saved_fragments)

        if in_flight["step"] > 0 and self.n_fragments is not None:
            self.start(in_flight["step"])

    def _round_like_newcomers_(self) -> None:
        """Keep only what a newcomer has received: z in bfloat16, and no v."""
        for z, v in zip(self._global_parameters, self._velocities, strict=True):
            if z.is_floating_point():
                z.copy_(z.bfloat16())
            v.zero_()

    def _repair_(self, source: int, n_fragments: int) -> None:
        """Give all ranks the source's z and v, by resending the fragments that differ. A collective."""
        chunks = [chunk for fragment in range(n_fragments) for chunk in self.exchange.chunks_of(fragment, n_fragments)]
        z_and_v = [chunk.of(buffers) for buffers in (self._global_parameters, self._velocities) for chunk in chunks]
        were_outdated = resend_differing_(z_and_v, source)[: len(chunks)]

        # The newer z already contains what this rank had sent.
        for chunk, was_outdated in zip(chunks, were_outdated, strict=True):
            if was_outdated:
                chunk.of(self._buffers).copy_(chunk.of(self._global_parameters))
                chunk.of(self.exchange.errors).zero_()


def restore_(buffers: Sequence[Tensor], saved: Sequence[Tensor] | None) -> None:
    """Copy saved flat buffers, which another number of ranks may have padded to another length. None means zeros."""
    for index, buffer in enumerate(buffers):
        values = buffer[:0] if saved is None else saved[index][: len(buffer)]
        buffer[: len(values)].copy_(values)
        buffer[len(values) :].zero_()
