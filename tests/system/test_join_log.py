"""The logs and evaluations of three machines in a `decent join` run, on emulated links."""

import json
import re
from functools import partial

import pytest

from scripts.lab.network import build_lab
from tests.support.join_commands import JOIN, Machine, stopping

pytestmark = [pytest.mark.lab, pytest.mark.slow, pytest.mark.fault]

FIRST_ADDRESS = "10.88.0.11"

# The file's log.eval_interval is 5 steps, or about 1 s. Averaging these 0.13M parameters takes about 0.3 s.
SETTINGS = "train.n_steps=1000000 log.interval=1 log.run_name=ours model.vocab_size=8192"


def evaluated_steps(machine):
    path = machine.directory / "log/ours/metrics.jsonl"
    return [json.loads(line)["step"] for line in path.read_text().splitlines()] if path.exists() else []


@pytest.mark.timeout(600)
def test_machines_see_the_run_and_evaluate_without_averaging(launcher, tmp_path):
    follow = f"{JOIN} {FIRST_ADDRESS} data_dir={launcher.corpus}"
    lead = f"{JOIN} {FIRST_ADDRESS} {launcher.config} data_dir={launcher.corpus} {SETTINGS}"

    with build_lab(["100mbit", "20mbit", "100mbit"]) as lab:
        machines = [
            Machine(launcher, tmp_path / node, partial(lab.command, node=node, cwd=tmp_path / node))
            for node in lab.nodes
        ]
        with stopping(*machines) as (first, slow, leaver):
            for machine in machines:
                machine.start(lead if machine is first else follow)
            first.wait_for_training(3)
            first.wait_for(lambda: len(evaluated_steps(first)) >= 2)

            leaver.send("INT")
            slow.wait_for_training(2, n_steps=6, after_start=1)
            slow.power_off()
            first.wait_for_training(1, after_start=2)
            output = first.output

    for machine in machines:
        assert "The link of node1 is the slowest" in machine.output
    assert "Stopping on request" in leaver.output
    assert "Stopping on request" not in output + slow.output
    for line in ("continues without node2", "node2 left the run", "(process died) on node1", "node1 was lost"):
        assert line in output

    # The leave repeats neither the measurement nor the choice.
    with_three, with_two, _ = output.split("Backend: ")[1:]
    [slow_bandwidth] = re.findall(r"node1 .* (\d+) Mbit/s +\d+ ms", with_three)
    assert 10 < int(slow_bandwidth) < 40
    assert '"auto" chose' in with_three
    assert '"auto" chose' not in with_two
    assert re.findall(r"node1 .* (\d+) Mbit/s +\d+ ms", with_two) == [slow_bandwidth]
    assert "The link of node1 is the slowest" in with_two

    steps = evaluated_steps(first)[:2]
    assert steps == evaluated_steps(slow)[:2]
    assert steps == [5, 10]
    assert "evaluations score each worker's own replica" in with_three
    assert "Optimizer: " in with_three
    assert "Optimizer: " not in with_two
