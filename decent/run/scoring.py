"""Which model an evaluation scores: the exact mean of the workers' models, or what each machine already holds.

The mean of GPT-2 takes five minutes on home links. So under `decent join`, where the links have been measured, an
evaluation takes it only if runtime_model.is_mean_affordable() says so. The last one always does.
"""

from decent.ranks.connection import Connection
from decent.ranks.world import World
from decent.run import Config
from decent.run.reporting.run_log import RunLog

SLOW_AVERAGING_S = 60  # An evaluation that sends for longer counts as slow.


def estimate_averaging_s(world: World, cfg: Config, log: RunLog, slowest: Connection | None) -> float:
    """Return how long it takes to average the model over all ranks, by a ring all-reduce in float32."""
    if slowest is None or cfg.train.backend_facts.replicas_are_equal:
        return 0.0
    n_bytes = 4 * log.gpt.num_params(non_embedding=False)
    return 2 * (world.world_size - 1) / world.world_size * n_bytes / slowest.bytes_per_s
