"""What the exchanges of gossip and of streaming DiLoCo share: their interface, waiting for one, and its cost."""

from contextlib import suppress
from typing import NamedTuple

from torch import Tensor

from decent.backend import Traffic
from decent.ranks.groups import close_at_end
from decent.topology import Topology
from decent.transport.background import Background, Instant
from decent.transport.channel import Channel


class Timing(NamedTuple):
    """The two phases of an exchange on one rank, in seconds."""

    handshake_s: float  # the latency, and any time until the peers started their exchange
    transfer_s: float  # all the rest, which grows with the fragment: the copies, the codec and the bytes


class Sent(NamedTuple):
    """The round and the size of a step's exchange, which are the same on all ranks."""

    round_: int
    fraction: float  # as in fraction_sent(); 0 if the step says nothing about the bandwidth


class OverlappedExchange:
    """An exchange that sends fragments of flat buffers through a channel, in the background of compute."""

    buffers: list[Tensor]
    topology: Topology  # It says which ranks wait for each other in each round.

    def __init__(self, background: Background, channel: Channel) -> None:
        self.traffic = Traffic()
        self.is_timed = False  # Whether timing() is needed. All ranks must agree on it.
        self._background = background
        self._channel = channel
        self._instants: list[Instant] = []  # of the last timed exchange, from its start to its end
        close_at_end(self._close)

    def wait(self, backward_ended: Instant | None = None) -> float:
        """Wait for the exchange in flight, and raise its error. Return the seconds for which compute stood still.

        Args:
            backward_ended: when an island's gradients were complete. NCCL starts its kernels in order, so the
                gradient all-reduce has already waited for the exchange, unnoticed by the host.
        """
        stall_s = self._background.wait()
        self.traffic.sent_bytes += self._channel.take_sent_bytes()

        if self._channel.backend == "nccl" and backward_ended is not None and self._instants:
            return self._instants[-1].delay_after(backward_ended)
        return stall_s

    def _close(self) -> None:
        """Release the process groups once the exchange in flight has ended. Its result stays available."""
        with suppress(Exception):  # Either mix() has raised the error already, or nobody needs the result.
            self.wait()
        self._channel.close()

    # What a subclass implements.

    @property
    def n_workers(self) -> int:
        """The number of islands, or of ranks if there are no islands."""
        raise NotImplementedError

    @property
    def total_bytes(self) -> float:
        """The bytes that a node sends to exchange all parameters once."""
        raise NotImplementedError

    @property
    def has_two_phases(self) -> bool:
        """Return whether some messages depend on earlier ones, which adds half a round trip to the latency."""
        raise NotImplementedError

    def fraction_sent(self, fragments: int) -> float:
        """Return the bytes of a step with this many fragments, as a fraction of total_bytes."""
        raise NotImplementedError

    def send(self, step: int, fragments: int, *, repeats: bool) -> Sent:
        """Start all that is sent after a step. `repeats` means that it has been started before."""
        raise NotImplementedError

    def start(self, step: int, n_fragments: int, /) -> None:
        raise NotImplementedError

    def drop(self) -> None:
        """Wait for the exchange in flight, and discard its result."""
        raise NotImplementedError

    def timing(self) -> Timing:
        raise NotImplementedError
