"""The tuners that a backend had to call step by step. Tuner now makes those calls itself."""

from typing import cast

from decent.codecs.base import INT1, CommDtype
from decent.gossip.autotune import CodecChooser, Setting
from decent.gossip.exchange import Exchange
from decent.gossip.momentum import Moments
from decent.transport.background import Instant
from decent.transport.link_speed import FractionSent, Link, Pace, Sent, TimedExchange
from decent.transport.tuner import Choice, TunedExchange, Tuner


def _one_in(n_fragments: int) -> float:
    return 1 / n_fragments


class FragmentTuner(Tuner):
    """A tuner whose steps are public."""

    def __init__(self, exchange: TimedExchange, timeout_s: float | None, *, follows_link: bool = True) -> None:
        super().__init__(cast(TunedExchange, exchange), "auto" if follows_link else 1, timeout_s, chooses_codec=True)

    @property
    def _n_workers(self) -> int:
        return getattr(self._exchange, "n_workers", self._exchange.topology.world_size)

    def choose(self) -> int:
        pace = cast(Pace, self.pace)
        n_fragments = pace.choose(_one_in)
        self.log_choice(n_fragments, pace.link)
        return n_fragments

    def log_choice(self, n_fragments: int, link: Link) -> None:
        self._adopt(Choice(n_fragments, link), cast(Pace, self.pace).compute_s)

    def keep(self, n_fragments: int) -> int:
        self._logged_fragments = n_fragments
        return n_fragments

    def forget(self) -> None:
        self.start_over()

    def exchange_started(self, sent: Sent) -> None:
        if self._tracker is not None:
            self._tracker.exchange_started(sent)

    def compute_ended(self, ended: Instant | None = None) -> None:
        if self._tracker is not None:
            self._tracker.compute_ended(ended)

    def adapt(self, n_fragments: int, fraction_sent: FractionSent = _one_in) -> int:
        return self._follow_link(n_fragments, fraction_sent)


class AutoTuner:
    """A FragmentTuner together with gossip's choice of the codec."""

    def __init__(self, exchange: Exchange, requested: Setting, timeout_s: float | None) -> None:
        self._exchange = exchange
        self._requested = requested
        self._fragments = FragmentTuner(exchange, timeout_s, follows_link=requested.gossip_every == "auto")
        if INT1 not in self.codecs:
            self._fragments.other_remedy = ', or set comm_dtype = "int1"'

        self.pace = cast(Pace, self._fragments.pace)
        exchange.restart(exchange.buffers)  # The codec may remember the probe.
        self._chooser = CodecChooser(exchange, requested)

    @property
    def codecs(self) -> list[CommDtype]:
        return self._requested.codecs

    def choose(self, moments: Moments | None) -> tuple[CommDtype, int]:
        self._exchange.moments = moments
        comm_dtype, choice = self._chooser.choose(self.pace)
        self._fragments.log_choice(*choice)
        return comm_dtype, self.keep(choice.fragments)

    def keep(self, saved_every: int) -> int:
        requested = self._requested.gossip_every
        return self._fragments.keep(saved_every) if requested == "auto" else requested

    def forget(self) -> None:
        self._fragments.forget()

    def exchange_started(self, step: int, gossip_every: int, moments: Moments | None) -> None:
        self._exchange.moments = moments
        self._fragments.exchange_started(self._exchange.describe(step, gossip_every))

    def compute_ended(self, ended: Instant | None = None) -> None:
        self._fragments.compute_ended(ended)

    def adapt(self, gossip_every: int, moments: Moments | None) -> int:
        self._exchange.moments = moments
        return self._fragments.adapt(gossip_every, self._exchange.fraction_sent)
