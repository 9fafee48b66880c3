"""The rendezvous of `decent join`, in which the first machine decides who takes part in each round of workers.

It runs on the store that the first machine hosts. Every machine rewrites its own Presence there once a second, and the
first machine writes the current Round:

    first    round 1 is over | waits until each member has asked, left, or fallen silent | round 2: first, a
    a        its workers end | asks for a place after round 1 . . . . . . . . . . . . . .| finds itself in round 2
    b        Ctrl-C, saves   | has left

If a command is killed, its kernel closes its connection to the store, and the first machine sees that at once. So only
a machine that has vanished makes the others wait for a timer. It counts as silent if its Presence stops changing, and
so no clocks are compared. torchrun's own rendezvous has no leader, and needs both timers and clocks.

A Round holds all that its machines need to start their workers, so none waits for another once it has begun. A machine
that finds a round begun without it returns to the lobby. leader.py has the first machine's side.
"""

import math
import threading
import time
from abc import abstractmethod
from contextlib import suppress

import torch.distributed as dist
from loguru import logger
from pydantic import BaseModel
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousStoreInfo,
)

from decent.join.lobby import Remark, Visitor
from decent.join.machine import Machine
from decent.join.presence import Health, Presence, Sighting
from decent.ranks.waiting import as_network_error, start_daemon

RUN_ID = "decent-join"
BEAT_S: float = 1
POLL_S = 0.02  # between two reads of the store while nobody trains
MEMBER_POLL_S = 1  # the same for the other machines while their workers run, whose links have better things to carry

# A machine that has waited this long names those that are not waiting, and repeats that now and then.
NAME_AFTER_S: float = 20
NAME_INTERVAL_S: float = 120

_IDS_KEY = "machines"  # Every machine appends its id.
_ROUND_KEY = "round"


class LeftOut(Exception):
    """The first machine has begun a round without this one."""


class Round(BaseModel, frozen=True):
    number: int = 0
    ids: list[str] = []  # of its machines, in the order of their ranks
    n_workers: list[int] = []  # of each machine
    port: int = 0  # at which rank 0 hosts the workers' store
    notices: list[Remark] = []  # lines for the screens of all machines
    is_over: bool = False
    is_last: bool = False  # The run has finished.

    def ranks_of(self, id_: str) -> range:
        index = self.ids.index(id_)
        return range(sum(self.n_workers[:index]), sum(self.n_workers[: index + 1]))


class Rounds(RendezvousHandler):
    """The part of the rendezvous that all machines share. It sends heartbeats from its creation until stop().

    Args:
        beacon: another connection to the store, which only carries the Presence. So no call blocks the heartbeats.
        beacon_port: the local end of that connection.
    """

    def __init__(
        self, machine: Machine, store: dist.Store, beacon: dist.Store, silence_limit_s: float, *, beacon_port: int = 0
    ) -> None:
        self._machine = machine
        self._store = store
        self._beacon = beacon
        self._silence_limit_s = max(silence_limit_s, 3 * BEAT_S)

        visitor = machine.visitor.model_copy(update={"address": machine.address, "n_workers": machine.n_workers})
        self._id = visitor.agent_id
        self._presence = Presence(visitor=visitor, beacon_port=beacon_port)
        self._presence_lock = threading.Lock()
        self._health = Health()

        self._sightings: dict[str, Sighting] = {}  # by id
        self._entries: list[str] = []  # the ids in the order in which they have entered, with repetitions
        self._sightings_lock = threading.Lock()
        self._joined_number: int | None = None  # of the round in which this machine's workers run
        self._asked_s: float | None = None  # when next_rendezvous() was called, until it returns
        self._polled_s = -math.inf
        self._is_stopped = threading.Event()

        self._publish()
        with as_network_error():
            beacon.append(_IDS_KEY, f"{self._id} ")  # pyright: ignore[reportAttributeAccessIssue]
            self._round = Round.model_validate_json(store.compare_set(_ROUND_KEY, "", Round().model_dump_json()))
        start_daemon(self._beat, name="heartbeats")
        start_daemon(self._name_late_machines, name="late machines")

    def next_rendezvous(self) -> RendezvousInfo:
        """Wait for the next round, and return this machine's place in it. Raises LeftOut."""
        self._asked_s = time.monotonic()
        try:
            self._enter_next_round()
        finally:
            self._asked_s = None

        round_ = self._round
        self._joined_number = round_.number
        self._health = Health(round_number=round_.number)
        store = dist.PrefixStore(f"round_{round_.number}", self._store)
        workers_store = RendezvousStoreInfo(self._machine.first_address, round_.port)
        return RendezvousInfo(store, round_.ids.index(self._id), len(round_.ids), workers_store)

    def num_nodes_waiting(self) -> int:
        """Return 1 if the workers must restart. The agent asks ten times a second."""
        outcome = self._machine.attempt.outcome
        if outcome and outcome.is_run_over:
            return 0

        self.report_health(unwell_cause=self._machine.attempt.unwell_cause)
        return int(self._poll_for_restart())

    def report_health(self, **changes: object) -> None:
        """Change fields of this machine's Health. They go out with its next heartbeat or request."""
        self._health = Health.model_validate(self._health.model_dump() | changes)

    def find_ranks(self) -> tuple[int, int]:
        """Return the rank of this machine's first worker in the current round, and the number of all workers."""
        return self._round.ranks_of(self._id).start, sum(self._round.n_workers)

    def members(self) -> list[Visitor]:
        """Return the machines of the current round, except for the first one."""
        self._look()
        return [sighting.presence.visitor for sighting in self._sightings_of_members()[1:]]

    def waiting(self) -> list[Visitor]:
        """Return the machines that have asked for a place in the next round."""
        return [presence.visitor for presence in self._look().values() if presence.asks_after == self._round.number]

    def stop(self, *, has_left: bool) -> None:
        """End the heartbeats. `has_left` tells the first machine not to wait for this one."""
        self._is_stopped.set()
        if has_left:
            with suppress(dist.DistError):
                self._publish(has_left=True)

    # The rest of torch's interface.

    def get_backend(self) -> str:
        return RUN_ID

    def get_run_id(self) -> str:
        return RUN_ID

    def is_closed(self) -> bool:
        return self._read_round().is_last

    def set_closed(self) -> None:
        """On the first machine: tell the machines that still ask for a place that the run has finished."""
        self._write_round(self._round.model_copy(update={"is_last": True}))

    def shutdown(self) -> bool:
        self.set_closed()
        return True

    # The two sides differ in these.

    @abstractmethod
    def _enter_next_round(self) -> None: ...

    @abstractmethod
    def _poll_for_restart(self) -> bool: ...

    def _list_connected(self) -> set[tuple[str, int]]:
        """Return the addresses and ports that are connected to the store, which only its host can see."""
        return set()

    # Heartbeats, and machines that keep the others waiting.

    def _beat(self) -> None:
        with suppress(dist.DistError):  # The agent notices a lost connection by itself.
            while not self._is_stopped.wait(BEAT_S):
                activity = self._machine.attempt.activity
                self._publish(beat=self._presence.beat + 1, waited_s=self._measure_wait_s(), activity=activity)

    def _measure_wait_s(self) -> float:
        asked_s = self._asked_s
        if asked_s is not None:
            return round(time.monotonic() - asked_s, 1)
        return self._machine.attempt.waited_s

    def _name_late_machines(self) -> None:
        """During a long wait, log the members whose own time of waiting does not grow: they work, hang or are gone."""
        named_s = -math.inf
        with suppress(dist.DistError):
            while not self._is_stopped.wait(BEAT_S):
                # Telling who waits takes some watching, which begins well before a line is due.
                waited_s = self._presence.waited_s
                watch_s = NAME_AFTER_S / 2
                due_in_s = max(NAME_AFTER_S - waited_s, named_s + NAME_INTERVAL_S - time.monotonic())
                if due_in_s > 1.5 * watch_s:
                    continue

                late = self._find_members_not_waiting(watch_s)
                if late and due_in_s <= 0:
                    logger.info(f"Waiting for {' and '.join(late)}, for {waited_s:,.0f} s so far")
                    named_s = time.monotonic()

    def _find_members_not_waiting(self, watch_s: float) -> list[str]:
        """Return the names of the members whose time of waiting has not changed for watch_s."""
        self._look()
        return [
            sighting.presence.visitor.name
            for sighting in self._sightings_of_members()
            if time.monotonic() > sighting.waiting_s + watch_s and not sighting.presence.has_left
        ]

    # The store.

    def _publish(self, **changes: object) -> None:
        with self._presence_lock, as_network_error():
            self._presence = self._presence.model_copy(update={"health": self._health, **changes})
            self._beacon.set(f"presence/{self._id}", self._presence.model_dump_json())

    def _look(self) -> dict[str, Presence]:
        """Read all machines' Presence, and return, by id, those that have neither left nor been lost."""
        # The connections come first, so that the last Presence of a machine that has closed its own is read below.
        peers = self._list_connected()

        with as_network_error():
            entries = self._read(_IDS_KEY).decode().split()
            ids = list(dict.fromkeys(entries))
            values = self._store.multi_get([f"presence/{id_}" for id_ in ids])
        now_s = time.monotonic()

        with self._sightings_lock:
            self._entries = max(self._entries, entries, key=len)  # Another thread may have read a later list.
            for id_, value in zip(ids, values, strict=True):
                presence = Presence.model_validate_json(value)
                new = Sighting(presence, self._silence_limit_s, looked_s=now_s, alive_s=now_s, waiting_s=now_s)
                is_connected = (presence.visitor.address, presence.beacon_port) in peers
                self._sightings.setdefault(id_, new).update(presence, now_s, is_connected=is_connected)
            return {id_: sighting.presence for id_, sighting in self._sightings.items() if sighting.is_present}

    def _sightings_of_members(self) -> list[Sighting]:
        """Return the current round's machines as _look() has last seen them."""
        return [self._sightings[id_] for id_ in self._round.ids if id_ in self._sightings]

    def _read(self, key: str) -> bytes:
        """Return the value of a key that exists. get() would take a second round trip, to wait for the key."""
        return self._store.compare_set(key, "", "")

    def _read_round(self) -> Round:
        with as_network_error():
            self._adopt(Round.model_validate_json(self._read(_ROUND_KEY)))
        self._polled_s = time.monotonic()
        return self._round

    def _write_round(self, round_: Round) -> None:
        self._adopt(round_)
        with as_network_error():
            self._store.set(_ROUND_KEY, round_.model_dump_json())

    def _adopt(self, round_: Round) -> None:
        """Make a round the current one, and log the notices that are new."""
        n_logged = len(self._round.notices) if round_.number == self._round.number else 0
        for notice in round_.notices[n_logged:]:
            logger.warning(notice)
        self._round = round_


class MemberRounds(Rounds):
    """The side of every machine but the first, which asks for a place and follows the Round in the store."""

    def _enter_next_round(self) -> None:
        """Wait until the first machine has begun a round with this one. Raises LeftOut or RendezvousClosedError."""
        number = self._read_round().number if self._joined_number is None else self._joined_number
        self._publish(asks_after=number)

        while True:
            round_ = self._read_round()
            if round_.is_last:
                raise RendezvousClosedError("the run has finished")
            if round_.number != number:
                break
            time.sleep(POLL_S)

        if self._id not in round_.ids:
            raise LeftOut

    def _poll_for_restart(self) -> bool:
        if time.monotonic() > self._polled_s + MEMBER_POLL_S:
            self._read_round()
        return self._round.is_over or self._round.number != self._joined_number
