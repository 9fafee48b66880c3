"""The first machine's answers to the machines that ask about its run, and the names that it gives them."""

import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path
from typing import Annotated, Any, Literal

from loguru import logger
from pydantic import BaseModel, Field

from decent.files.atomic import append_line
from decent.files.terminal import printable
from decent.join.attempt import Phase
from decent.join.lobby import Remark, Visitor
from decent.join.machine import Machine
from decent.join.notes import JoinNote
from decent.join.orders import Orders
from decent.join.overview import Overview
from decent.join.quarantine import Exclusion
from decent.join.survey import survey
from decent.run.code_version import Version
from decent.run.reporting.run_log import LINE_FORMAT

Commit = Annotated[str, Field(pattern=r"^([0-9a-f]{4,64})?$")]  # "" stands for a program that is not a git checkout.


class Status(BaseModel, frozen=True):
    """The first machine's account of its run."""

    state: Literal["starting", "training", "finished"]
    commit: Commit  # of the first machine's checkout
    store_port: int
    settings: dict[str, Any]  # the TOML table, without the keys that each machine sets for itself
    run: dict[str, Any] | None  # the RunFacts of run_facts.py, once there are any
    changes: dict[str, str] = {}  # to that commit, see version.py
    host: str = ""
    rollbacks: dict[str, int] = {}  # see history.py
    given_name: Remark = ""  # of this visitor
    may_enter: bool = False  # the lobby's answer to this visitor
    is_empty: bool = False  # The first machine has neither a checkpoint nor trained, so a visitor's run may continue.
    exclusion: Exclusion | None = None  # if this visitor has to wait outside
    n_exclusions: int = 0  # of this visitor so far. It checks itself again after each.


@dataclass(eq=False)
class Host:
    """Describes the run from the notes of its workers. The status port's threads call it."""

    machine: Machine
    settings: dict[str, Any]  # the TOML table, without the keys that each machine sets for itself
    run_dir: Path
    version: Version
    store_port: int
    n_steps: int
    has_finished: bool = False

    def __post_init__(self) -> None:
        self._orders = Orders(self.run_dir)
        self._has_warned_of_copy = False

        # The last members keep their names. Files from before version 0.6 have an address after each.
        self._names: dict[str, str] = {}  # by machine id
        self._names_lock = threading.Lock()
        for machine_id, name in self.machine.history.members.items() if self.machine.history else ():
            self._with_name(Visitor(machine_id=machine_id, host=name.partition(" (")[0]))
        self._follow_orders()

    def describe(self) -> Status:
        machine = self.machine
        state = "starting" if machine.attempt.phase is Phase.STARTING else "training"
        return Status(
            state="finished" if self.has_finished else state,
            commit=self.version.commit,
            changes=dict(self.version.changes),
            store_port=self.store_port,
            settings=self.settings,
            run=machine.notes.read(JoinNote.RUN),
            host=machine.visitor.name,
            rollbacks=machine.history.rollbacks if machine.history else {},
            is_empty=machine.lobby.is_empty,
        )

    def receive(self, visitor: Visitor) -> Status:
        """Describe the run as the visitor will find it: with the machines that enter before it."""
        machine = self.machine
        self._follow_orders()
        visitor = self._with_name(visitor)
        exclusion = machine.quarantine.exclusion(visitor.machine_id)
        if exclusion:
            visitor = visitor.model_copy(update={"stage": "outside", "obstacle": ""})
        self._log_obstacle(visitor)

        if machine.lobby.is_empty and visitor.saved_step:
            self._warn_of_copy(visitor)

        n_exclusions = machine.quarantine.count_exclusions(visitor.machine_id)
        of_visitor = {"given_name": visitor.name, "exclusion": exclusion, "n_exclusions": n_exclusions}
        status = self.describe().model_copy(update=of_visitor)
        place = machine.lobby.receive(visitor)
        if status.run is None:
            return status

        # During a restart, the addresses are those of the previous members, who may be gone.
        members = status.run["addresses"] if status.state == "training" else [machine.address] * machine.n_workers
        run = status.run | {"addresses": members + place.ahead}
        return status.model_copy(update={"run": run, "may_enter": place.may_enter})

    def refuse(self, visitor: Visitor) -> None:
        """Learn of a visitor that cannot join, because of its network or because it says so."""
        visitor = self._with_name(visitor)
        self._log_obstacle(visitor)
        self.machine.lobby.refuse(visitor)

    def survey(self) -> Overview:
        """Answer `decent status`."""
        self._follow_orders()
        return survey(self.machine, self.run_dir, n_steps=self.n_steps, has_finished=self.has_finished)

    @contextmanager
    def logging_to_run(self) -> Generator[None]:
        """Copy this process's warnings into the train.log that the workers write."""
        path = self.run_dir / "train.log"

        def write(line: str) -> None:
            with suppress(OSError):
                if path.exists():
                    append_line(path, printable(line.removesuffix("\n")))

        sink_id = logger.add(write, level="WARNING", format=LINE_FORMAT)
        try:
            yield
        finally:
            logger.remove(sink_id)

    def _with_name(self, visitor: Visitor) -> Visitor:
        """Return a visitor with its machine's name: the host name, or "ben#2" if another machine has that already."""
        host = printable(visitor.host.strip() or visitor.address)
        candidates = chain([host], (f"{host}#{number}" for number in count(2)))

        with self._names_lock:
            taken = {self.machine.visitor.name, *self._names.values()}
            free_name = next(name for name in candidates if name not in taken)
            name = self._names.setdefault(visitor.machine_id, free_name)
        return visitor.model_copy(update={"given_name": name})

    def _follow_orders(self) -> None:
        for order in self._orders.take_new():
            visitor = self._with_name(Visitor(machine_id=order.machine_id, host=order.host, address=order.address))
            if order.is_out:
                logger.warning(f"{visitor.name} is put out of the run, until `decent status --let-in` lets it in again")
                self.machine.quarantine.put_out(visitor)
            elif self.machine.quarantine.exclusion(visitor.machine_id):
                logger.info(f"{visitor.name} may enter again")
                self.machine.quarantine.let_in(visitor)

    def _log_obstacle(self, visitor: Visitor) -> None:
        """Log why a visitor cannot enter, unless that is what its last visit has shown."""
        known = [(other.key, other.obstacle) for other in self.machine.lobby.visitors()]
        if visitor.obstacle and (visitor.key, visitor.obstacle) not in known:
            verb = "was refused" if visitor.stage == "refused" else "cannot enter yet"
            logger.warning(f"{visitor.name} ({visitor.address}) {verb}: {visitor.obstacle}")

    def _warn_of_copy(self, visitor: Visitor) -> None:
        if not self._has_warned_of_copy:
            self._has_warned_of_copy = True
            logger.warning(
                f"This machine has no checkpoint, but {visitor.name} holds step {visitor.saved_step} of a run with "
                "this name. The run continues from that copy if that machine can join, and otherwise starts at step 0. "
                "For a new run, press Ctrl-C and choose another log.run_name"
            )
