"""Carrying out a start: putting what resume.py has read into the model and the optimizer. starts.py has the kinds."""

from collections.abc import Mapping

from loguru import logger
from torch.optim import Optimizer

from decent.backend import Backend, nothing_in_flight
from decent.ranks.world import World
from decent.replica.rejoining import as_rejoinable
from decent.run import Config
from decent.run.checkpoint import handover, legacy, transfer
from decent.run.checkpoint.resume import continues_steps
from decent.run.checkpoint.starts import ExactStart, HandoverStart, MeanStart, Start
from decent.run.hardware.device import set_rng_states
from decent.run.hardware.load_balance import rescale
from decent.run.hardware.micro_batch import Measurements
from decent.run.interfaces import Stateful


def load_start_(
    start: Start, model: Backend, parts: Mapping[str, Stateful], *, world: World, cfg: Config
) -> Measurements:
    """Load a start into the model and the parts, and return this rank's measurements, if they hold. A collective."""
    saved = start.saved
    continues = continues_steps(saved, cfg)
    step = saved.step if continues else 0
    measurements: Measurements = {}

    if "model" in start.state:
        model.module.load_state_dict(start.state["model"])
    if continues:
        _load_parts_(start, parts, optimizer=cfg.train.optim.name)

    match start:
        case ExactStart():
            measurements = _load_per_rank_state_(start, model, world, cfg)
            in_flight = legacy.translate_exchange(start.state["in_flight"], cfg)
            model.resume_exchange({**in_flight, "step": step})
        case MeanStart():
            _log_mean(start, world, cfg)
            model.resume_exchange(nothing_in_flight(step))
        case HandoverStart():
            _hand_over_(start, model, world, cfg)

    if continues:
        n_steps = cfg.train.n_steps
        remark = f", and train.n_steps = {n_steps}: there is nothing left to do" if step >= n_steps else ""
        logger.info(f"Resumed from {saved.path}: step {step}{remark}")
    return measurements


def _load_parts_(start: Start, parts: Mapping[str, Stateful], *, optimizer: str) -> None:
    saved = start.saved
    saved_optimizer = saved.about["optimizer"]

    for name, part in parts.items():
        part_state = start.state["parts"][name]
        if not part_state:  # A disabled gradient scaler saves nothing, and a newcomer gets no optimizer state.
            continue

        if not isinstance(part, Optimizer):
            part.load_state_dict(part_state)
        elif saved_optimizer == optimizer:
            part.load_state_dict({**part_state, "param_groups": part.state_dict()["param_groups"]})
        else:
            logger.info(f"{saved.path} was saved with {saved_optimizer}, so {optimizer} starts with a fresh state")


def _load_per_rank_state_(start: ExactStart, model: Backend, world: World, cfg: Config) -> Measurements:
    measurements = legacy.saved_measurements(start.state)
    if "shares" in measurements:
        shares = rescale(measurements["shares"], cfg.train.global_batch_size)
        measurements["shares"] = shares
        model.weigh(shares)

    set_rng_states(start.state["random"], world.device)
    return measurements


def _hand_over_(start: HandoverStart, model: Backend, world: World, cfg: Config) -> None:
    """Send the model to the ranks that have none, and let the backend continue among the new members."""
    backend = as_rejoinable(model)
    in_flight = start.state.get("in_flight", {})

    if world.rank in start.handover.receivers:
        logger.info(
            "This machine has no recent state: it receives the model, and starts a fresh optimizer with "
            f"{handover.WARMUP_STEPS} steps of warmup"
        )
    else:
        logger.info("This machine continues from its own parameters and optimizer state")

    if start.handover.receivers:
        replacements = backend.weights_for_newcomer(in_flight)
        in_int8 = start.is_of_this_run and handover.allows_int8(cfg, start.saved)
        transfer.send_weights_(world, model.module, start.handover, replacements, in_int8=in_int8)
    backend.rejoin(in_flight, step=start.saved.step, has_newcomers=start.has_newcomers)


def _log_mean(start: MeanStart, world: World, cfg: Config) -> None:
    saved = start.saved
    saved_layout = _describe_layout(len(saved.workers), saved.island_size)
    if not continues_steps(saved, cfg):
        logger.info(
            f"{saved.path} was saved by {saved_layout} with backend {saved.about['backend']}: "
            "training starts at step 0 from the mean of their parameters"
        )
        return
    if saved.about.get("left"):
        logger.info(f"{saved.path} is an emergency checkpoint: all workers start from the one state in it")
        return

    if start.missing:
        unit = "islands" if saved.island_size > 1 else "workers"
        saved_layout += f" (no disk has the files of {unit} {', '.join(map(str, start.missing))})"
    layout = _describe_layout(world.world_size, cfg.train.workers_per_island(world.local_world_size))
    logger.info(
        f"{saved.path} was saved by {saved_layout}, and this run has {layout}: "
        "all start from the mean of the saved parameters and optimizer states"
    )


def _describe_layout(n_workers: int, island_size: int) -> str:
    workers = "1 worker" if n_workers == 1 else f"{n_workers} workers"
    return workers if island_size == 1 else f"{workers} in islands of {island_size}"
