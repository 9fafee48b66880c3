"""train.py for gossip, which also evaluates the workers' own replicas, and logs their loss as replica_val_loss.

    python -m decent launch --nproc_per_node=2 -m scripts.lab.replicas CONFIG

Each worker scores its part of the validation batches, as under `decent join` on a slow link.
"""

import sys

import train
from data.loader import WindowDataset
from decent import Backend, DecentDP
from decent.run.interfaces import Autocast
from decent.run.job import Run
from decent.run.reporting.run_log import RunLog


def _evaluate_replicas_too(
    run: Run, log: RunLog, model: Backend, dataset: WindowDataset, autocast: Autocast, done: int
) -> bool:
    assert isinstance(model, DecentDP)
    with log.pause(), model.unaveraged(), autocast:
        model.eval()
        loss = train.estimate_loss(run, log, model, dataset, "val", run.batch_plan.micro_batch_size, done)

    log.add(replica_val_loss=loss)
    return train.evaluate(run, log, model, dataset, autocast, done)


if __name__ == "__main__":
    sys.exit(train.main(evaluate=_evaluate_replicas_too))
