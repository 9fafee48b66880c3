"""The record that every machine of `decent join` keeps rewriting in the store, and what the others make of it."""

import math
from dataclasses import dataclass

from pydantic import BaseModel

from decent.join.lobby import Remark, Visitor


class Health(BaseModel, frozen=True):
    """A machine's account of its latest workers."""

    round_number: int = 0
    own_failure: Remark = ""  # why they have failed by themselves
    unwell_cause: Remark = ""  # why they should not go on, although they could
    has_peer_failure: bool = False  # They have failed, but not by themselves.
    unreachable_ranks: tuple[int, ...] = ()  # from which they got no answer


class Presence(BaseModel, frozen=True):
    """A machine's latest account of itself."""

    visitor: Visitor
    beacon_port: int = 0  # its end of the connection over which it writes this record
    beat: int = 0
    asks_after: int | None = None  # It wants a place in the round that follows the one with this number.
    waited_s: float = 0  # how long it has been waiting for other machines, in the rendezvous or in its workers
    activity: Remark = ""  # see Attempt
    health: Health = Health()
    has_left: bool = False


@dataclass
class Sighting:
    """A machine's Presence, with the times on the observer's clock at which it was last seen to do something."""

    presence: Presence
    silence_limit_s: float
    looked_s: float
    alive_s: float  # Its Presence has changed.
    waiting_s: float  # Its time of waiting has.
    lost_s: float = -math.inf  # It had been silent for longer than the limit, or disconnected.
    connected_port: int | None = None  # the last beacon_port from which the observer had a connection
    is_disconnected: bool = False  # That connection has closed, so no further heartbeat can come.

    @property
    def silent_s(self) -> float:
        return self.looked_s - self.alive_s

    @property
    def is_present(self) -> bool:
        return self.silent_s < self.silence_limit_s and not self.is_disconnected and not self.presence.has_left

    def update(self, presence: Presence, now_s: float, *, is_connected: bool = False) -> None:
        """Record the latest Presence. Only the first machine hosts the store, and so can set `is_connected`."""
        if is_connected:
            self.connected_port = presence.beacon_port
        self.is_disconnected = not is_connected and presence.beacon_port == self.connected_port

        if presence != self.presence:
            self.alive_s = now_s
        if presence.waited_s != self.presence.waited_s:
            self.waiting_s = now_s

        self.presence = presence
        self.looked_s = now_s
        if not self.is_present and not presence.has_left:
            self.lost_s = now_s
