"""What a run's checkpoints ask of the disk, for predict.py. tests/training/test_full_disks.py checks their size."""

import math

from config import Config
from decent.codecs.facts import CODECS
from decent.files.terminal import format_bytes
from decent.run.hardware.memory import optimizer_state_bytes, outer_state_bytes
from scripts.common.hardware import count_references, name_codec
from scripts.common.runtime_model import Cluster, Method
lazy from decent.run.checkpoint.space import count_planned  # It imports torch, which --help should not wait for.

_WARNING_S = 300  # The sbatch scripts ask for a signal this long before the time limit.


def checkpoint_bytes(cfg: Config, method: Method, cluster: Cluster, *, n_workers: int | None = None) -> float:
    """Estimate the size of a checkpoint on a disk that n_workers share. By default, all do."""
    facts = cfg.train.backend_facts
    parameter_bytes = _parameter_bytes(cfg)
    n_workers = n_workers or cluster.world_size
    n_islands = math.ceil(n_workers / method.island_size)

    n_bytes = n_islands * (parameter_bytes + optimizer_state_bytes(cfg, parameter_bytes))
    n_bytes += n_workers * outer_state_bytes(cfg, parameter_bytes, cluster.world_size)

    has_peers = facts.gossips and cluster.world_size > method.island_size
    if not has_peers:
        return n_bytes
    if method.sends_signs:
        return n_bytes + n_workers * count_references(method, cluster) * CODECS["int1"].state_copies * parameter_bytes

    # int8 recomputes its state at a resume if one exchange covers all parameters.
    codec = CODECS[name_codec(cfg, method)]
    has_several_fragments = (method.every or 1) * codec.fragment_factor > 1
    if has_several_fragments:
        n_bytes += n_islands * codec.state_copies * parameter_bytes
    return n_bytes


def describe_disk(cfg: Config, method: Method, cluster: Cluster, *, step_s: float, joins: bool) -> list[str]:
    """Return the lines that say how large and how fast a run's disk must be. Under `join`, each node has its own."""
    size_bytes = checkpoint_bytes(cfg, method, cluster, n_workers=cluster.workers_per_node if joins else None)

    # One more checkpoint may be unscheduled, and a new best model is written beside the old one.
    n_planned, _ = count_planned(cfg, first_step=0)
    disk_bytes = (n_planned + 1) * size_bytes + 2 * _parameter_bytes(cfg)
    spike_bytes = cfg.log.keep_checkpoints * size_bytes

    intervals = (cfg.log.checkpoint_interval or cfg.log.eval_interval, cfg.log.keep_interval, cfg.train.n_steps)
    interval_s = min(filter(None, intervals)) * step_s

    whose = "On each machine" if joins else "For all nodes together"
    return [
        f"A checkpoint of the configured run takes {format_bytes(size_bytes)}: allow {format_bytes(disk_bytes)} of "
        f"disk, or {format_bytes(disk_bytes + spike_bytes)} after a loss spike.",
        f"{whose}, the disk must write {format_bytes(size_bytes / interval_s)}/s to keep up with training, "
        f"and {format_bytes(size_bytes / _WARNING_S)}/s to save within five minutes.",
    ]


def _parameter_bytes(cfg: Config) -> int:
    return 4 * cfg.model.n_parameters(cfg.train.context_length)
