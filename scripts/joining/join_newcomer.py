"""The side of `decent join` that runs on every machine but the first: it asks, checks itself, and enters.

    wait_for_run()         until the run is described, this machine is not kept outside, and it reaches all others
    _settings_that_fit()   the run's settings, with this machine's own keys
    check_by_rehearsal()   train.py starts here, with the run's software and dataset
    _train_as_member()     once the first machine lets it in, until the run finishes or goes on without it

The machine returns to the top after every outage. A check that fails raises a ValueError, which the first machine is
told too. decent/join/host.py gives the first machine's answers.
"""

import argparse
import time
from collections.abc import Generator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from loguru import logger

from config import Config
from data.folders import IS_INSTALLED
from decent.errors import PeerError
from decent.files import reading
from decent.files.paths import require_no_url
from decent.files.terminal import printable
from decent.join import admission, adoption, agent
from decent.join.address import DEFAULT_PORT
from decent.join.attempt import LacksMemory
from decent.join.history import History, find_last_run
from decent.join.host import Status
from decent.join.key import keep_key
from decent.join.lobby import Visitor, identify_machine
from decent.join.machine import Machine, TrackRecord
from decent.join.notes import JoinNote
from decent.join.orders import format_order
from decent.join.rendezvous import LeftOut
from decent.join.run_facts import RunFacts
from decent.join.status import Visit, require_route, visit
from decent.ranks.launch import Note, Notes
from decent.ranks.networking.network import is_own_address
from decent.run.saved_run import MODEL_KEYS, read_saved_run
from decent.run.weights.best_model import read_score
from decent.settings.config_file import Table
from scripts.joining import join_settings
from scripts.joining.join_workers import RETRY_S, count_workers, rehearse, train, wait_for_memory


class IsFirstMachine(Exception):
    """The run's address is this machine's own. It may have become so only now, with the VPN."""


def follow(args: argparse.Namespace) -> None:
    """Join the first machine's run, again after every outage, until it has finished. Raises IsFirstMachine."""
    require_other_machine(args)
    local = join_settings.local_settings(args.config, args.overrides)
    if args.config is not None:
        logger.info(f"{args.address} is not an address of this machine, so it joins the run there")

    log_dir = find_log_dir(args)
    newcomer = Newcomer(args, log_dir, Visitor(machine_id=identify_machine(log_dir)))
    try:
        newcomer.enter_until_finished(local)
    except ValueError as error:
        newcomer.report_refusal(error)
        raise


def find_log_dir(args: argparse.Namespace) -> Path:
    """Return this machine's log_dir, whether or not it is the first one."""
    local = join_settings.local_settings(args.config, args.overrides)
    log_dir = join_settings.to_config(join_settings.changed({}, local)).log_dir
    require_no_url(log_dir, "log_dir")
    return Path(log_dir)


@dataclass
class Newcomer:
    """This machine's way into a run, with what it remembers from one entry to the next."""

    args: argparse.Namespace
    log_dir: Path
    visitor: Visitor  # waits in the first machine's lobby
    track_record: TrackRecord = field(default_factory=TrackRecord)
    failed_start: int | None = None  # the store port of the first machine's command, after a failed joint start

    def enter_until_finished(self, local: dict[str, object]) -> None:
        """Check this machine and let it train, as often as needed. Raises a ValueError if it is refused."""
        args = self.args
        visitor = self.visitor
        checked_for = None

        while True:
            reply = self.wait_for_run()
            if checked_for is None:
                # The first machine has accepted the key. The command that a refusal advises will need it.
                keep_key(args.key, args.address, args.port)

            status, address = reply
            run = read_run(status)
            history = History(self.log_dir / run.name)
            visitor.given_name = status.given_name
            visitor.saved_step = history.newest_step()
            self.track_record.has_trained |= visitor.saved_step > 0
            settings = _settings_that_fit(args, status, local)
            visitor.n_workers = n_workers = count_workers(args, join_settings.to_config(settings))

            # A rehearsal takes a while, so ask again afterward. It need not be repeated after a mere outage.
            identity = (status.settings, run.program, run.corpus, status.n_exclusions)
            if identity != checked_for:
                has_failed = bool(self.track_record.failure_times_s and status.n_exclusions)
                with self._giving_up_if_refused(history) if has_failed else nullcontext():
                    self._check_once_memory_allows(status, settings)
                checked_for = identity
                continue

            if not status.may_enter:
                is_blocked = status.state == "starting" and status.store_port == self.failed_start
                if visitor.stage != "ready" and not is_blocked:
                    logger.info(f"Ready: {status.host} lets in all waiting machines together")
                visitor.stage = "blocked" if is_blocked else "ready"
                time.sleep(RETRY_S / 2)
                continue

            logger.info(f"Joining the run {run.name} from {address} with {n_workers} worker{'s' * (n_workers > 1)}")
            history.follow_rollbacks(status.rollbacks)
            has_finished = self._train_as_member(reply, settings, history)
            if has_finished:
                return
            visitor.stage = "checking"

    def _train_as_member(self, reply: Visit, settings: Table, history: History) -> bool:
        """Enter the run. Return True when it has finished, or False if this machine has to enter again."""
        with admission.scratch_directory(self.log_dir) as directory:
            notes = Notes(directory)
            notes.write(JoinNote.STATUS_COMMAND, format_command(self.args, "status"))
            machine = Machine(
                reply.address,
                self.args.address,
                is_first=False,
                n_workers=self.visitor.n_workers,
                notes=notes,
                visitor=self.visitor,
                history=history,
                track_record=self.track_record,
            )

            try:
                return train(machine, settings, reply.status.store_port)
            except LeftOut:
                logger.info("The run continues without this machine")
                return False
            except LacksMemory as error:
                with self._giving_up_if_refused(history):
                    has_waited = self._wait_in_lobby_for_memory(reply.status, settings)
                if not has_waited:
                    agent.count_failure(machine, str(error))
                return False
            except agent.GaveUp:
                if reply.status.state == "starting" and not notes.read(Note.HAS_TRAINED):
                    # No machine has trained yet, so the fault may be the first machine's.
                    logger.info(f"Waiting, until Ctrl-C: {reply.status.host} tries to start without this machine")
                    self.failed_start = reply.status.store_port
                    return False
                raise

    def _check_once_memory_allows(self, status: Status, settings: Table) -> None:
        """Raise a ValueError unless this machine passes its check. If it has trained, it waits for GPU memory."""
        self.visitor.stage = "checking"
        while True:
            try:
                return self.check_by_rehearsal(status, settings)
            except LacksMemory:
                if not self.track_record.has_trained:
                    raise
            self._wait_in_lobby_for_memory(status, settings)

    def _wait_in_lobby_for_memory(self, status: Status, settings: Table) -> bool:
        """Wait for GPU memory as a blocked visitor, for which nobody waits. Return whether that was needed."""

        def report(obstacle: str) -> None:
            self._tell_lobby(self.visitor.model_copy(update={"stage": "blocked", "obstacle": obstacle}))

        return wait_for_memory(settings, read_run(status), self.visitor.n_workers, report=report)

    def wait_for_run(self) -> Visit:
        """Ask the first machine until it describes its run, and say what is in the way meanwhile.

        An obstacle changes the visitor's stage. While there is no run to reach, the last one in log_dir is described.
        """
        args = self.args
        visitor = self.visitor
        last_topic = ""
        last_run = find_last_run(self.log_dir)
        while True:
            require_other_machine(args)
            is_blocked = False
            is_running = False
            exclusion = None
            try:
                reply = visit(args.address, args.port, visitor, key=args.key)
                is_running = reply.status.state != "finished"
                if not is_running:
                    obstacle = "the run has finished, and sends its model here if the first machine repeats its command"
                elif exclusion := reply.status.exclusion:
                    order = format_order(format_command(args, "status"), "--let-in", reply.status.given_name)
                    obstacle = (
                        f"this machine has to stay outside {exclusion.describe()}. "
                        f"To end that wait, run {order} on {reply.status.host}"
                    )
                elif reply.status.run is None:
                    obstacle = "the run is starting"
                else:
                    is_blocked = True  # unless all machines can be reached
                    _require_routes(args, reply)
                    visitor.obstacle = ""
                    return reply
            except PeerError as error:
                obstacle = str(error)

            visitor.stage = "blocked" if is_blocked else "checking"
            visitor.obstacle = f'it says "{obstacle}"' if is_blocked else ""

            topic = exclusion.cause if exclusion else obstacle  # The remaining time alone is worth no new line.
            if topic != last_topic:
                logger.info(f"Waiting, until Ctrl-C: {obstacle}")
            if last_run and not is_running:
                log_local_copy(last_run)
                last_run = None
            last_topic = topic
            time.sleep(RETRY_S)

    def check_by_rehearsal(self, status: Status, settings: Table) -> None:
        """Raise a ValueError unless train.py starts on this machine, with the run's software and dataset."""
        run = read_run(status)
        cfg = join_settings.to_config(settings)
        compiling = ", and compiling the model" if cfg.train.compile else ""
        logger.info(f"Checking whether this machine can join the run {run.name}{compiling}")

        try:
            local = rehearse(settings, run, self.visitor.n_workers, meanwhile=lambda: self._tell_lobby(self.visitor))
        except ValueError as error:
            # The usual advice is to prepare a dataset, but only this machine's copy of the run's one will do.
            lacks_dataset = not any(Path(cfg.data_dir).glob("*.bin"))
            if lacks_dataset:
                copying = admission.explain_copying(run, self.args.address, cfg.data_dir)
                raise ValueError(f"{error}; to use the run's dataset, {copying}") from None
            raise

        admission.require_same_program(local, run, status.commit, status.changes)
        admission.require_same_corpus(local, run, self.args.address)
        admission.require_disk_space(cfg, run)

    def _tell_lobby(self, visitor: Visitor) -> None:
        """Tell the lobby how this machine stands, if it can be reached. wait_for_run() reports what is in the way."""
        with suppress(PeerError):
            visit(self.args.address, self.args.port, visitor, key=self.args.key)

    @contextmanager
    def _giving_up_if_refused(self, history: History) -> Generator[None]:
        """Treat a refusal as one more failure of this machine's workers, and not as invalid input."""
        try:
            yield
        except ValueError as error:
            self.report_refusal(error)
            history.log_result()
            logger.error(f"Giving up, as this machine no longer passes its check: {error}")
            raise agent.GaveUp(1) from None

    def report_refusal(self, error: ValueError) -> None:
        """Tell the first machine why this one cannot join, if it listens."""
        obstacle = f'it says "{printable(str(error))}"'
        with suppress(ValueError, OSError):
            self._tell_lobby(self.visitor.model_copy(update={"stage": "refused", "obstacle": obstacle}))


def require_other_machine(args: argparse.Namespace) -> None:
    if args.config is not None and is_own_address(args.address):
        raise IsFirstMachine


def _require_routes(args: argparse.Namespace, reply: Visit) -> None:
    """Raise an UnreachableError unless this machine reaches all other machines of the run."""
    for address in set(read_run(reply.status).addresses) - {args.address, reply.address}:
        require_route(address, args.port)


def log_local_copy(run_dir: Path) -> None:
    """Say how old this machine's model is, which nobody could tell from its name."""
    try:
        with reading.without_retries():
            score = read_score(run_dir)
            step = History(run_dir).newest_step()
    except OSError:
        return

    model = f"its best model is from step {score.step}" if score else "it has no best model"
    logger.info(
        f"{run_dir} is at step {step}, and {model}. The run may have gone further. If it has "
        "finished, ask the first machine's owner to repeat the command, which sends the final model here. If that "
        "machine is gone for good, see docs/join.md#taking-over"
    )


def read_run(status: Status) -> RunFacts:
    """Return the facts about a run. Raises a ValueError if this version cannot read them or the run's settings."""
    try:
        join_settings.to_config(status.settings)
        return RunFacts.model_validate(status.run)
    except ValueError:
        raise ValueError(admission.explain_other_version(status.commit, status.changes)) from None


def _settings_that_fit(args: argparse.Namespace, status: Status, local: dict[str, object]) -> Table:
    """Return this machine's settings for the run. Raises a ValueError if it cannot join with them."""
    run = read_run(status)
    command = " ".join([format_command(args), *join_settings.format_overrides(local)])
    workers_option = f" --workers {args.workers}" if args.workers else ""
    join_settings.require_settings_of_run(status.settings, args.config, args.overrides, command + workers_option)

    settings = join_settings.settings_of_newcomer(status.settings, {**local, "log.run_name": run.name})
    cfg = join_settings.to_config(settings)
    admission.require_room(cfg, run, n_workers=count_workers(args, cfg), command=command)
    _require_usable_directory(cfg, status, command=command + workers_option, is_offered=args.offer == run.name)
    return settings


def _require_usable_directory(cfg: Config, status: Status, *, command: str, is_offered: bool) -> None:
    """Raise a ValueError if this machine's directory of the run's name holds something that must stay out of it."""
    run = read_run(status)
    run_dir = Path(cfg.log_dir) / run.name
    saved = read_saved_run(run_dir)
    if saved is None:
        return

    if History(run_dir).recorded_step == saved.step:  # Not all checkpoints of version 0.3 say that they were joined.
        saved = replace(saved, descent=replace(saved.descent, is_joined=True))

    values = cfg.by_current_key()
    model = run.sizes | {key: values[key] for key in MODEL_KEYS}
    hosted = adoption.HostedRun(run.descent, status.is_empty, run.dataset, model)

    obstacle = adoption.find_obstacle(saved, hosted, is_offered=is_offered)
    if obstacle:
        raise ValueError(adoption.explain(obstacle, saved, hosted, run_dir=run_dir, command=command))


def format_command(args: argparse.Namespace, name: str = "join") -> str:
    """Return the shortest command that joins the run, or that of another name with the same address."""
    program = f"decent {name}" if IS_INSTALLED else f"python -m decent {name}"
    port = "" if args.port == DEFAULT_PORT else f" --port {args.port}"
    return f"{program} {args.address}{port}"
