"""The participants of a run: the workers that a launcher has started, or the machines of `decent join`.

start_run() creates one Membership, and everything in which the two cases differ is decided there.
"""

import os
import signal
from pathlib import Path
from typing import Protocol

from decent.ranks.launch import Notes, is_started_by_join
from decent.ranks.liveness import Liveness
from decent.ranks.world import World
from decent.run import Config
from decent.run.checkpoint import resume
from decent.run.evaluation_schedule import EvaluationSchedule
from decent.run.hardware.load_balance import advise_restart
from decent.run.interfaces import LanguageModel
from decent.run.joined import JoinedMembership
from decent.run.reporting.members import Members
from decent.run.reporting.run_log import RunLog


class Membership(Protocol):
    """The methods are in the order in which a start calls them. Those that take a World are collectives."""

    notes: Notes  # for the launcher, and for the workers that it starts next
    members: Members | None  # the machines by name, once they have been gathered
    has_terminal: bool  # whether this rank's log goes to the terminal
    admits_machines: bool  # whether others check themselves against this run before they join it
    counts_restarts: bool  # whether the launcher's count of restarts holds for the whole run
    has_tested_network: bool  # If so, a node that cannot be reached is an outage, and not a wrong setting.

    def gather(self, world: World, cfg: Config, liveness: Liveness) -> World:
        """Learn which machines take part. Return the world with their slowest connection, if that is measured."""
        ...

    def publish_run(self, world: World, cfg: Config, *, name: str, run_id: str, corpus: dict[str, str]) -> None:
        """Describe the run to the machines that want to join it."""
        ...

    def set_aside_abandoned(self, world: World, folder: Path) -> None:
        """Rename the checkpoints in this disk's folder from which the run has gone back."""
        ...

    def hands_over(self, cfg: Config) -> bool:
        """Return whether other workers mean a handover, and not a mean of the states. See checkpoint/starts.py."""
        ...

    def share_initial_weights_(self, world: World, gpt: LanguageModel) -> None:
        """Give all ranks rank 0's weights in a run without a checkpoint, if the backend's way is too slow."""
        ...

    def advise_removal(self, hosts: str, includes_first: bool) -> str:
        """Return how a user takes these machines out of the run."""
        ...

    def begin_training(self, world: World, cfg: Config, log: RunLog) -> EvaluationSchedule | None:
        """Log the members. Return when to evaluate, or None for every log.eval_interval steps."""
        ...

    def stop_restarts(self) -> None:
        """Keep the launcher from restarting this node's workers after an error that would only recur."""
        ...


class FixedMembership:
    """The workers of torchrun, SLURM or `decent launch`, or a single process.

    They change only if the job is started again, or under torchrun with --max-restarts.
    """

    admits_machines = False
    counts_restarts = True
    has_tested_network = False

    def __init__(self, world: World) -> None:
        self.notes = Notes.of(world)
        self.has_terminal = world.rank == 0
        self.members: Members | None = None

    def gather(self, world: World, cfg: Config, liveness: Liveness) -> World:
        return world

    def publish_run(self, world: World, cfg: Config, *, name: str, run_id: str, corpus: dict[str, str]) -> None:
        """Do nothing: nobody asks."""

    def set_aside_abandoned(self, world: World, folder: Path) -> None:
        resume.set_aside_abandoned(world, folder)

    def hands_over(self, cfg: Config) -> bool:
        return False

    def share_initial_weights_(self, world: World, gpt: LanguageModel) -> None:
        """Do nothing: the backend sends them in full precision."""

    def advise_removal(self, hosts: str, includes_first: bool) -> str:
        return advise_restart(hosts, includes_first)

    def begin_training(self, world: World, cfg: Config, log: RunLog) -> EvaluationSchedule | None:
        return None

    def stop_restarts(self) -> None:
        os.kill(os.getppid(), signal.SIGTERM)  # torchrun has no other way to learn of it.


def find_membership(world: World) -> Membership:
    """Return the membership that suits this process's launcher. It needs no other rank."""
    return JoinedMembership(world) if is_started_by_join() else FixedMembership(world)
