"""What the exchanges of gossip and of streaming DiLoCo share: waiting for one in flight, and counting its cost."""

from contextlib import suppress

from decent.backend import Traffic
from decent.ranks.groups import close_at_end
from decent.transport.background import Background, Instant
from decent.transport.channel import Channel


class OverlappedExchange:
    """An exchange that sends through a channel in the background of compute."""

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
