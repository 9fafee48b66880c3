"""The membership of a run under `decent join`, whose machines join and leave. membership.py has the interface.

The workers are restarted at every change. They leave notes for their agent (decent/join/) and for their successors.
"""

from dataclasses import replace
from pathlib import Path

from torch import nn

from decent.ranks import network
from decent.ranks.launch import Note, Notes
from decent.ranks.liveness import Liveness
from decent.ranks.world import World
from decent.run import Config
from decent.run.checkpoint import transfer
from decent.run.checkpoint.pretrained import sizes_of
from decent.run.elastic import RunFacts, describe_program
from decent.run.evaluation_schedule import EvaluationSchedule, plan_evaluations
from decent.run.interfaces import LanguageModel
from decent.run.progress import announce
from decent.run.reporting.members import Members
from decent.run.reporting.run_log import RunLog


class JoinedMembership:
    """Machines on slow links, each with a terminal and a disk of its own."""

    admits_machines = True
    counts_restarts = False  # Each machine would give another number.
    has_tested_network = True

    def __init__(self, world: World) -> None:
        self.notes = Notes.of(world)
        self.has_terminal = world.local_rank == 0
        self.members: Members | None = None

    def gather(self, world: World, cfg: Config, liveness: Liveness) -> World:
        announce("Measuring the links between the machines")
        self.members = Members(world, n_parameters=cfg.model.n_parameters(cfg.train.context_length))
        liveness.name_of_machine = self.members.name_of
        return replace(world, slowest_connection=self.members.slowest_connection)

    def publish_run(self, world: World, cfg: Config, *, name: str, run_id: str, corpus: dict[str, str]) -> None:
        facts = RunFacts(
            name=name,
            run_id=run_id,
            program=describe_program(),
            corpus=corpus,
            data_dir=str(Path(cfg.data_dir).resolve()),
            sizes=sizes_of(cfg),
            addresses=world.all_gather(network.listening_address()),
        )
        if world.local_rank == 0:
            self.notes.write(Note.RUN, facts.model_dump())
        self.notes.wait_while(Note.HOLD)  # The first machine waits here for those that start with it.

    def hands_over(self, cfg: Config) -> bool:
        facts = cfg.train.backend_facts
        return facts.gossips or facts.streams  # The other methods need equal replicas.

    def set_aside_abandoned(self, world: World, folder: Path) -> None:
        """Do nothing: the agent has already renamed what the user has abandoned, so the newest state wins."""

    def share_initial_weights_(self, world: World, gpt: LanguageModel) -> None:
        if isinstance(gpt, nn.Module):
            transfer.share_initial_weights_(world, gpt)

    def begin_training(self, world: World, cfg: Config, log: RunLog) -> EvaluationSchedule | None:
        assert self.members is not None, "gather() comes first"
        schedule = plan_evaluations(world, cfg, log, world.slowest_connection)
        self.members.log_start(world, cfg.train.global_batch_size)
        return schedule

    def advise_removal(self, hosts: str, includes_first: bool) -> str:
        if includes_first:
            return "press Ctrl-C on all machines, and resume the run with a faster one as the first machine"
        return f"press Ctrl-C in `decent join` on {hosts}, and the others continue"

    def stop_restarts(self) -> None:
        """Do nothing: the agent reads Note.GAVE_UP."""
