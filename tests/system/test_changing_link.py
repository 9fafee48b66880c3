"""fragments = "auto" follows an emulated link whose bandwidth falls and rises again.

This file is also the program of the two workers, which train as in `netlab.py compare`.
"""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch.distributed as dist

from scripts import netlab
from scripts.lab import edited_train
from scripts.lab.block import BlockSettings
from scripts.lab.emulated import EmulatedGPT, wrap_variant
from scripts.lab.forkserver import start_fork_servers
from scripts.lab.network import build_lab

VARIANT = "exp_int8_auto_moments8"
RATES = ("200mbit", "20mbit", "200mbit")
STEPS_PER_RATE = 40


@pytest.mark.lab
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_fragments_rise_when_the_link_slows_and_fall_when_it_recovers(tmp_path):
    comparison = netlab.parse_args(["compare", "--nodes=2", f"--arms=none,{VARIANT}"])
    result_path = tmp_path / "fragments.json"
    settings = BlockSettings(
        VARIANT,
        steps=len(RATES) * STEPS_PER_RATE,
        round=0,
        sequence_ms=comparison.compute_ms / netlab.ROWS,
        slowness=[1],
        straggler=1,
        result_path=str(result_path),
    )
    overrides = [*netlab.common_overrides(comparison, tmp_path), *comparison.arms[VARIANT], "log.eval_interval=1"]

    # The nodes limit what they send themselves, so the bridge's side of the links is left wide open.
    with build_lab(["100gbit"] * 2) as lab, start_fork_servers(lab, 1) as servers:
        assert servers.run("tests.system.test_changing_link", [json.dumps(settings), "/dev/null", *overrides])

    fast, slow, recovered = json.loads(result_path.read_text())
    assert slow > 3 * max(fast, recovered)


def train_on_changing_link(settings):
    """Run train.py, which changes the link in place of an evaluation, and records the fragments at each rate."""
    fragments = []

    def after_step(_run, loop, model, _dataset, _autocast):
        n_rates_done, n_steps = divmod(loop.step - 1, STEPS_PER_RATE)
        if n_steps:
            return

        if n_rates_done > 0:
            fragments.append(model.fragments)
        if n_rates_done == len(RATES):
            if dist.get_rank() == 0:
                Path(settings.result_path).write_text(json.dumps(fragments))
            dist.barrier()
            os._exit(0)  # Otherwise train.py would go on, and save a checkpoint of the emulated model.
        limit_link(RATES[n_rates_done])

    limit_link(RATES[0])
    model_class = partial(EmulatedGPT, settings=settings)
    return edited_train.main(model_class=model_class, wrap=partial(wrap_variant, VARIANT), evaluate=after_step)


def limit_link(rate):
    subprocess.run(f"tc qdisc change dev eth0 root tbf rate {rate} burst 128kb latency 100ms".split(), check=True)


if __name__ == "__main__":
    sys.exit(train_on_changing_link(BlockSettings(*json.loads(sys.argv.pop(1)))))
