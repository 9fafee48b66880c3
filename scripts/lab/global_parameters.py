"""train.py for DiLoCo, which also evaluates the global parameters z, and logs their loss as global_val_loss.

    python -m decent launch --nproc_per_node=4 -m scripts.lab.global_parameters CONFIG train.backend=diloco

All workers hold z, so evaluating it would cost no traffic. But it lacks each fragment's steps since its last exchange.
"""

import sys

import train
from data.loader import WindowDataset
from decent import Backend, DiLoCo
from decent.run.interfaces import Autocast
from decent.run.job import Run
from decent.run.reporting.run_log import RunLog


def _evaluate_both(
    run: Run, log: RunLog, model: Backend, dataset: WindowDataset, autocast: Autocast, done: int
) -> bool:
    assert isinstance(model, DiLoCo)
    global_parameters, _ = model.in_flight()["outer"]

    with log.pause(), model.averaged(), autocast:  # The block restores this rank's own parameters.
        for x_i, z in zip(model._flat, global_parameters, strict=True):
            x_i.copy_(z)

        model.eval()
        loss = train.estimate_loss(run, log, model, dataset, "val", run.batch_plan.micro_batch_size, done)

    log.add(global_val_loss=loss)
    return train.evaluate(run, log, model, dataset, autocast, done)


if __name__ == "__main__":
    sys.exit(train.main(evaluate=_evaluate_both))
