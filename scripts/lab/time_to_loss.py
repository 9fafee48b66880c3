"""How many times sooner than DDP a method reaches its final loss, from measured losses and predicted step times."""

import math
from pathlib import Path

from config import load_config
from scripts.common.hardware import assume_hardware, choose_rows, configured_method, plan_work, resolve_auto
from scripts.common.runtime_model import predict
from scripts.plotting.loss_curve import Curve, find_speedup
from scripts.predict import parse_bandwidth

LOSS_TOLERANCE = 0.01  # Another seed, or another CPU's rounding, moves a loss by up to this much.

# The paper's cluster.
_N_NODES = 4
_GPUS_PER_NODE = 4
_GPU = "A100"


def describe_speedup(loss: float, ddp_curve: Curve, step_speedup: float) -> str:
    """Return the speedup, with its range for a slightly higher and lower loss. A range that includes 1 is a tie."""
    estimate = find_speedup(loss, ddp_curve, step_speedup)
    low = find_speedup(loss + LOSS_TOLERANCE, ddp_curve, step_speedup)
    high = find_speedup(loss - LOSS_TOLERANCE, ddp_curve, step_speedup)

    least = 0 if low.bound == "under" else low.value
    most = math.inf if high.bound == "over" else high.value
    is_tie = least <= 1 <= most

    verdict = ", a tie" if is_tie else ""
    span = "" if low == high else f" ({low} to {high})"
    return f"{estimate}{span}{verdict}"


def predict_step_s(config: Path, overrides: list[str], bandwidth: str) -> float:
    """Return the step time that `predict` gives for the paper's cluster, with links such as "25gbit"."""
    hardware = assume_hardware(_GPU, mfu=None).model_copy(update={"bandwidth": parse_bandwidth(bandwidth)})

    world_size = _N_NODES * _GPUS_PER_NODE
    micro_batch_size = choose_rows(load_config(config, overrides), world_size, hardware.memory_bytes, _GPUS_PER_NODE)
    cfg = load_config(config, [*overrides, f"train.micro_batch_size={micro_batch_size}"])

    method = configured_method(cfg, _N_NODES, _GPUS_PER_NODE)
    cluster, work = plan_work(cfg, hardware, _N_NODES, _GPUS_PER_NODE)
    return predict(cluster, work, resolve_auto(cfg, method, cluster, work)).step_s
