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
from dataclasses import replace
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


class _JointStartFailed(Exception):
    """This machine's workers have given up before any machine had trained, so the fault may be the first machine's."""


def follow(args: argparse.Namespace) -> None:
    """Join the first machine's run, again after every outage, until it has finished. Raises IsFirstMachine."""
    require_other_machine(args)
    local = join_settings.local_settings(args.config, args.overrides)
    if args.config is not None:
        logger.info(f"{args.address} is not an address of this machine, so it joins the run there")

    log_dir = find_log_dir(args)
    visitor = Visitor(machine_id=identify_machine(log_dir))
    try:
        _enter_until_finished(args, local, visitor, log_dir=log_dir)
    except ValueError as error:
        report_refusal(args, visitor, error)
        raise


def find_log_dir(args: argparse.Namespace) -> Path:
    """Return this machine's log_dir, whether or not it is the first one."""
    local = join_settings.local_settings(args.config, args.overrides)
    log_dir = join_settings.to_config(join_settings.changed({}, local)).log_dir
    require_no_url(log_dir, "log_dir")
    return Path(log_dir)


def _enter_until_finished(
    args: argparse.Namespace, local: dict[str, object], visitor: Visitor, *, log_dir: Path
) -> None:
    """Check this machine and let it train, as often as needed. Raises a ValueError if it is refused."""
    track_record = TrackRecord()
    checked_for = None
    failed_start = None  # the store port of the first machine's command, if a joint start with that has failed

    while True:
        reply = wait_for_run(args, visitor, log_dir=log_dir)
        if checked_for is None:
            # The first machine has accepted the key. The command that a refusal advises will need it.
            keep_key(args.key, args.address, args.port)

        status, address = reply
        run = read_run(status)
        history = History(log_dir / run.name)
        visitor.given_name = status.given_name
        visitor.saved_step = history.newest_step()
        track_record.has_trained |= visitor.saved_step > 0
        settings = _settings_that_fit(args, status, local)
        visitor.n_workers = n_workers = count_workers(args, join_settings.to_config(settings))

        # A rehearsal takes a while, so ask again afterward. It need not be repeated after a mere outage.
        identity = (status.settings, run.program, run.corpus, status.n_exclusions)
        if identity != checked_for:
            has_failed = bool(track_record.failure_times_s and status.n_exclusions)
            with _giving_up_if_refused(args, visitor, history) if has_failed else nullcontext():
                _check_once_memory_allows(args, status, settings, visitor=visitor, may_wait=track_record.has_trained)
            checked_for = identity
            continue

        if not status.may_enter:
            is_blocked = status.state == "starting" and status.store_port == failed_start
            if visitor.stage != "ready" and not is_blocked:
                logger.info(f"Ready: {status.host} lets in all waiting machines together")
            visitor.stage = "blocked" if is_blocked else "ready"
            time.sleep(RETRY_S / 2)
            continue

        logger.info(f"Joining the run {run.name} from {address} with {n_workers} worker{'s' * (n_workers > 1)}")
        history.follow_rollbacks(status.rollbacks)
        try:
            has_finished = _train_as_member(
                args, reply, settings, visitor=visitor, history=history, track_record=track_record
            )
            if has_finished:
                return
        except _JointStartFailed:
            logger.info(f"Waiting, until Ctrl-C: {status.host} tries to start without this machine")
            failed_start = status.store_port
        visitor.stage = "checking"


def _train_as_member(
    args: argparse.Namespace,
    reply: Visit,
    settings: Table,
    *,
    visitor: Visitor,
    history: History,
    track_record: TrackRecord,
) -> bool:
    """Enter the run. Return True when it has finished, or False if this machine has to enter again."""
    with admission.scratch_directory(Path(join_settings.to_config(settings).log_dir)) as directory:
        notes = Notes(directory)
        notes.write(JoinNote.STATUS_COMMAND, format_command(args, "status"))
        machine = Machine(
            reply.address,
            args.address,
            is_first=False,
            n_workers=visitor.n_workers,
            notes=notes,
            visitor=visitor,
            history=history,
            track_record=track_record,
        )

        try:
            return train(machine, settings, reply.status.store_port)
        except LeftOut:
            logger.info("The run continues without this machine")
            return False
        except LacksMemory as error:
            with _giving_up_if_refused(args, visitor, history):
                has_waited = _wait_in_lobby_for_memory(args, settings, read_run(reply.status), visitor)
            if not has_waited:
                agent.count_failure(machine, str(error))
            return False
        except agent.GaveUp:
            if reply.status.state == "starting" and not notes.read(Note.HAS_TRAINED):
                raise _JointStartFailed from None
            raise


def _check_once_memory_allows(
    args: argparse.Namespace, status: Status, settings: Table, *, visitor: Visitor, may_wait: bool
) -> None:
    """Raise a ValueError unless this machine passes its check. With may_wait, a lack of GPU memory only delays that."""
    visitor.stage = "checking"
    while True:
        try:
            return check_by_rehearsal(args, status, settings, visitor=visitor)
        except LacksMemory:
            if not may_wait:
                raise
        _wait_in_lobby_for_memory(args, settings, read_run(status), visitor)


def _wait_in_lobby_for_memory(args: argparse.Namespace, settings: Table, run: RunFacts, visitor: Visitor) -> bool:
    """Wait for GPU memory as a blocked visitor, for which nobody waits. Return whether that was needed."""

    def report(obstacle: str) -> None:
        _stay_in_lobby(args, visitor.model_copy(update={"stage": "blocked", "obstacle": obstacle}))

    return wait_for_memory(settings, run, visitor.n_workers, report=report)


def wait_for_run(args: argparse.Namespace, visitor: Visitor, *, log_dir: Path) -> Visit:
    """Ask the first machine until it describes its run, and say what is in the way meanwhile.

    Args:
        visitor: waits in the first machine's lobby. An obstacle changes its stage.
        log_dir: may hold an earlier state of the run, which is described while the first machine cannot be reached.
    """
    last_topic = ""
    last_run = find_last_run(log_dir)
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


def require_other_machine(args: argparse.Namespace) -> None:
    if args.config is not None and is_own_address(args.address):
        raise IsFirstMachine


def _stay_in_lobby(args: argparse.Namespace, visitor: Visitor) -> None:
    """Visit the first machine, so that it does not forget this one. A later visit reports whatever is in the way."""
    with suppress(PeerError):
        visit(args.address, args.port, visitor, key=args.key)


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


def check_by_rehearsal(args: argparse.Namespace, status: Status, settings: Table, *, visitor: Visitor) -> None:
    """Raise a ValueError unless train.py starts on this machine, with the run's software and dataset."""
    run = read_run(status)
    cfg = join_settings.to_config(settings)
    compiling = ", and compiling the model" if cfg.train.compile else ""
    logger.info(f"Checking whether this machine can join the run {run.name}{compiling}")

    try:
        local = rehearse(settings, run, visitor.n_workers, meanwhile=lambda: _stay_in_lobby(args, visitor))
    except ValueError as error:
        # The usual advice is to prepare a dataset, but only this machine's copy of the run's one will do.
        lacks_dataset = not any(Path(cfg.data_dir).glob("*.bin"))
        if lacks_dataset:
            copying = admission.explain_copying(run, args.address, cfg.data_dir)
            raise ValueError(f"{error}; to use the run's dataset, {copying}") from None
        raise

    admission.require_same_program(local, run, status.commit, status.changes)
    admission.require_same_corpus(local, run, args.address)
    admission.require_disk_space(cfg, run)


@contextmanager
def _giving_up_if_refused(args: argparse.Namespace, visitor: Visitor, history: History) -> Generator[None]:
    """Treat a refusal as one more failure of this machine's workers, and not as invalid input."""
    try:
        yield
    except ValueError as error:
        report_refusal(args, visitor, error)
        history.log_result()
        logger.error(f"Giving up, as this machine no longer passes its check: {error}")
        raise agent.GaveUp(1) from None


def report_refusal(args: argparse.Namespace, visitor: Visitor, error: ValueError) -> None:
    """Tell the first machine why this one cannot join, if it listens."""
    refused = visitor.model_copy(update={"stage": "refused", "obstacle": f'it says "{printable(str(error))}"'})
    with suppress(PeerError, ValueError, OSError):
        visit(args.address, args.port, refused, key=args.key)


def format_command(args: argparse.Namespace, name: str = "join") -> str:
    """Return the shortest command that joins the run, or that of another name with the same address."""
    program = f"decent {name}" if IS_INSTALLED else f"python -m decent {name}"
    port = "" if args.port == DEFAULT_PORT else f" --port {args.port}"
    return f"{program} {args.address}{port}"
