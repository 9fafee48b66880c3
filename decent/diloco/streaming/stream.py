"""Streaming DiLoCo's mean change: of one fragment per step, in the background. exchange.py has the formulas.

The ranks receive only increments of z, so a difference between them would stay forever. One arises when a rank is lost
during an exchange: some survivors have then applied that fragment, and the others have not. Resuming repairs that.
"""

from collections.abc import Sequence

import torch

from decent.backend import InFlight, Traffic
from decent.diloco.arguments import Arguments
from decent.diloco.mean import Change, MeanChange
from decent.diloco.rates import OuterRates, default_outer_rates
from decent.diloco.state import OuterState, restore_
from decent.diloco.streaming.exchange import FragmentExchange
from decent.ranks.collectives import synchronize_
from decent.ranks.connection import Connection
from decent.ranks.detection.liveness import blame_all
from decent.ranks.world import World
from decent.replica.averager import Averager
from decent.transport.background import Instant
from decent.transport.tuner import Tuner

_NO_STATE = -1  # in place of the step at which a rank has saved z


class StreamingMean(MeanChange):
    """Averages one fragment per step. Creating it is a collective.

    Args:
        traffic: counts what the steps send.
        connection: the slowest one between the nodes, if it has been measured.
    """

    def __init__(
        self, outer: OuterState, averager: Averager, args: Arguments, *, traffic: Traffic, connection: Connection | None
    ) -> None:
        self.exchange = FragmentExchange(averager.device, args.island_size, averager.timeout_s)
        self.exchange.weigh(averager.weights)
        averager.open_connections(self.exchange.connect)
        self._outer = outer
        self.follow_layout()

        fragments = args.fragments
        if fragments == "auto" and self.exchange.n_workers == 1:
            fragments = 1
        self.tuner = Tuner(self.exchange, fragments, averager.timeout_s, connection=connection)
        self.exchange.traffic = traffic  # Count from here on, without the traffic of connecting.

    @property
    def fragments(self) -> int | None:
        return self.tuner.fragments

    def default_rates(self, step: int) -> OuterRates:
        return default_outer_rates(self.exchange.n_workers, self.fragments or 1, step)

    def start(self, step: int) -> list[Change]:
        with blame_all(step):
            self.tuner.start(step)
        self.tuner.begin_compute()
        return []

    @torch.no_grad()
    def finish(self, step: int, backward_ended: Instant | None) -> list[Change]:
        with blame_all(step):
            self.tuner.end_compute(backward_ended, start=lambda: self.tuner.start(step))
            mean_changes = self.exchange.finish()

        small = self._outer.small
        return [
            Change(chunk.buffer_index, chunk.span, d, small[chunk.buffer_index].within(chunk.span))
            for chunk, d in mean_changes
        ]

    def wait(self, step: int) -> None:
        with blame_all(step):
            self.exchange.wait()

    def drop(self) -> None:
        self.exchange.drop()

    def weigh(self, weights: Sequence[float]) -> None:
        self.exchange.weigh(weights)

    def follow_layout(self) -> None:
        self.exchange.lay_out(self._outer)

    def exclude_pause(self) -> None:
        self.tuner.exclude_pause()

    def state(self, step: int) -> InFlight:
        """Return the state from before the exchange in flight, besides z and v. It never waits for that exchange."""
        state: InFlight = {
            "gossip_every": self.fragments,
            "outer_step": step,
            "errors": self.exchange.errors,
            "owner_errors": self.exchange.owner_errors,
        }
        if self.exchange.island_size > 1:
            state["is_per_rank"] = True
        return state

    @torch.no_grad()
    def resume(self, in_flight: InFlight) -> None:
        """Continue from a state whose x_i, z and v have been loaded, and repeat its exchange."""
        members_changed = in_flight.get("members_changed", False)
        restore_(self.exchange.errors, in_flight.get("errors"))
        restore_(self.exchange.owner_errors, None if members_changed else in_flight.get("owner_errors"))

        # The newest z is the source. A newcomer has saved none, and after a mean of a checkpoint's states no rank has.
        saved_step = in_flight.get("outer_step", 0) if "outer" in in_flight else _NO_STATE
        per_rank = World.from_env().all_gather((saved_step, in_flight.get("gossip_every")))
        saved_steps = [step for step, _ in per_rank]
        source = saved_steps.index(max(saved_steps))
        _, saved_fragments = per_rank[source]

        if _NO_STATE in saved_steps and saved_steps[source] != _NO_STATE:
            self._round_like_newcomers_()
        self._repair_(source, saved_fragments or 1)

        # A new member may bring a slower link, so "auto" then chooses again.
        self.tuner.start_over(None if in_flight.get("has_newcomers") else saved_fragments)
        if in_flight["step"] > 0 and self.fragments is not None:
            self.start(in_flight["step"])

    def _round_like_newcomers_(self) -> None:
        """Keep only what a newcomer has received: z in bfloat16, and no v."""
        for z, v in zip(self._outer.z, self._outer.v, strict=True):
            if z.is_floating_point():
                z.copy_(z.bfloat16())
            v.zero_()

    def _repair_(self, source: int, n_fragments: int) -> None:
        """Give all ranks the source's z and v, by resending the fragments that differ."""
        chunks = [chunk for fragment in range(n_fragments) for chunk in self.exchange.chunks_of(fragment, n_fragments)]
        z_and_v = [chunk.of(buffers) for buffers in (self._outer.z, self._outer.v) for chunk in chunks]
        what = "the fragments of the outer state that differ between workers"
        were_outdated = synchronize_(z_and_v, source=source, what=what)[: len(chunks)]

        # The newer z already contains what this rank had sent.
        for chunk, was_outdated in zip(chunks, were_outdated, strict=True):
            if was_outdated:
                chunk.of(self._outer.x).copy_(chunk.of(self._outer.z))
                chunk.of(self.exchange.errors).zero_()
