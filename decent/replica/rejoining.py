"""Continuing with other members, whose saved states may be a few steps apart, or missing.

A backend owns its state. Whoever resumes it, train.py's checkpoints or load_training_state(), only passes that on.
"""

from collections.abc import Mapping
from typing import Protocol, cast, runtime_checkable

from torch import Tensor

from decent.backend import Backend, InFlight
from decent.ranks.world import World

# The entries of a saved state in which all ranks must agree. "auto" may have changed its choice between two steps.
_SHARED_KEYS = ("step", "frozen", "in_memory_order", "gossip_every", "kind")
_NO_STATE = -1  # in place of the step of a rank that has saved nothing


@runtime_checkable
class Rejoinable(Protocol):
    """The additions to Backend with which each rank can keep its own state when the members change.

    Attributes:
        rounds_state_for_newcomers: whether all ranks round what they share to the precision that a newcomer has
            received. A state that was saved before that is then too different to rejoin.
    """

    rounds_state_for_newcomers: bool

    def exchange_settings(self) -> InFlight:
        """Return the part of in_flight() that outlasts a change of members. It is valid after a PeerError too."""
        ...

    def weights_for_newcomer(self, in_flight: InFlight) -> Mapping[Tensor, Tensor]:
        """Return, by parameter, the values that a new member gets in place of this rank's own."""
        ...

    def rejoin(self, in_flight: InFlight, *, step: int, has_newcomers: bool) -> None:
        """Continue at a step among other members, from what this rank has saved, which may be nothing. A collective."""
        ...


def as_rejoinable(backend: Backend) -> Rejoinable:
    """Return the backend itself, as for every Replica, or else an adapter with the defaults."""
    return backend if isinstance(backend, Rejoinable) else _WithDefaults(backend)


def agree_on_newest(in_flight: InFlight) -> InFlight:
    """Elect the rank with the newest state, and return this rank's state with the settings of that. A collective."""
    per_rank = World.from_env().all_gather({key: value for key, value in in_flight.items() if key in _SHARED_KEYS})
    newest = cast(InFlight, max(per_rank, key=lambda shared: cast(InFlight, shared).get("step", _NO_STATE)))

    # Later entries win: the newest rank's settings replace this rank's.
    return {"gossip_every": None, **in_flight, **newest, "members_changed": True}


class _WithDefaults:
    """Rejoins a backend that has only the methods of Backend."""

    rounds_state_for_newcomers = False

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def exchange_settings(self) -> InFlight:
        return self._backend.in_flight()

    def weights_for_newcomer(self, in_flight: InFlight) -> Mapping[Tensor, Tensor]:
        return {}

    def rejoin(self, in_flight: InFlight, *, step: int, has_newcomers: bool) -> None:
        self._backend.resume_exchange({**agree_on_newest(in_flight), "step": step, "has_newcomers": has_newcomers})
