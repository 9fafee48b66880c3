"""Five machines with their own disks, on unequal links, go through every kind of change of members, to the end.

Each change must take one restart, and send a model only to machines that lack one. An evaluation sends none, except for
the last. With -s, the test prints the bytes per parameter from which docs/results/slow-links.md estimates times.
"""

import json
from functools import partial
from itertools import pairwise

import pytest
import torch

from config import load_config
from decent.join.worker.handover import MAX_MISSED_STEPS
from scripts.lab.network import build_lab
from tests.support.checkpoints import assert_equal
from tests.support.injection import inject
from tests.support.join_commands import ENDLESS, JOIN, Machine, stopping
from tests.support.long_form import IS_LONG
from tests.support.traffic import record_traffic

pytestmark = [pytest.mark.lab, pytest.mark.slow, pytest.mark.fault]

RATES = ["100mbit", "100mbit", "50mbit", "30mbit", "20mbit"]
FIRST_ADDRESS = "10.88.0.11"

# 2.4M parameters, of which the steps themselves send next to nothing.
SETTINGS = (
    "model.vocab_size=50304 model.n_embd=48 train.context_length=2 train.global_batch_size=10 train.fragments=64 "
    "train.optim.name=muon train.optim.accum_steps=1 log.eval_interval=8 log.eval_steps=1 log.checkpoint_interval=1000"
)
METHODS = {"gossip": "", "streaming": "train.backend=diloco train.streaming=true"}

# In bytes per parameter. Beside so small a model, connecting takes about 0.2, and the probe of the links 0.45. The rest
# allows for heartbeats and for other machines' visits, which grow with the time that a restart takes on a busy machine.
MODEL = {"gossip": 1, "streaming": 2}
RESTART = 0.5
RESTART_WITH_PROBE = 1.25
EVALUATION = 0.1


def build_machines(lab, launcher, tmp_path):
    machines = []
    for node in lab.nodes:
        machine = Machine(launcher, tmp_path / node, partial(lab.command, node=node, cwd=tmp_path / node), step_s=0)
        machine.call_at_startup(inject(record_traffic))
        machines.append(machine)
    return machines


def bytes_of_last_restart(machine):
    """Return what a machine has received and sent between its worker's first step and the record before that."""
    lines = (machine.directory / "traffic").read_text().splitlines()
    records = [list(map(int, line.split())) for line in lines]
    pids = [pid for pid, _, _ in records]
    first = pids.index(pids[-1])

    _, received_before, sent_before = records[first - 1]
    _, received, sent = records[first]
    return received - received_before, sent - sent_before


def cool_down(first, command):
    """Pause the run on the first machine, and resume it for 12 steps of decay. Return the number of its last step."""
    first.send("INT")
    first.exit_code()
    n_steps = first.steps[-1] + 12
    first.start(f"{command} train.n_steps={n_steps} train.lr_schedule.name=wsd train.lr_schedule.decay_steps=12")
    return n_steps


def assert_same_result(machines, n_steps, n_parameters, *, scored):
    """Check that only the last evaluation has sent the model, and that all machines have the same best one."""
    first_model = torch.load(machines[0].directory / "log/ours/best_model.pth", weights_only=True)
    for machine in machines:
        run_dir = machine.directory / "log/ours"
        assert_equal(torch.load(run_dir / "best_model.pth", weights_only=True), first_model)
        assert machine.output.splitlines()[-1].endswith("sample log/ours")

        *earlier, last = map(json.loads, (run_dir / "metrics.jsonl").read_text().splitlines())
        assert {metrics["scored"] for metrics in earlier} == {scored}
        assert (last["step"], last["scored"]) == (n_steps, "mean")

        lines = (machine.directory / "evaluations").read_text().splitlines()
        *sent_earlier, sent_last = (int(line.split()[1]) / n_parameters for line in lines)
        print(
            f"{machine.directory.name} sent up to {max(sent_earlier):.3f} in evaluations, and {sent_last:.2f} at last"
        )
        assert max(sent_earlier) < EVALUATION


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("method", METHODS if IS_LONG else ["gossip"])  # test_faulty_machines.py also covers streaming.
def test_every_change_takes_one_restart_and_sends_a_model_only_to_those_without(launcher, tmp_path, method):
    settings = f"{ENDLESS} {SETTINGS} {METHODS[method]}"
    cfg = load_config(launcher.config, settings.split())
    n_parameters = cfg.model.n_parameters(cfg.train.context_length)
    follow = f"{JOIN} {FIRST_ADDRESS} data_dir={launcher.corpus}"
    lead = f"{JOIN} {FIRST_ADDRESS} {launcher.config} data_dir={launcher.corpus} {settings}"

    with build_lab(RATES, latency_ms=20) as lab, stopping(*build_machines(lab, launcher, tmp_path)) as machines:
        first, witness, _, killed, leaver = machines
        starts = []
        excess = []

        def expect(event, members, *, receivers=(), overhead=RESTART, n_steps=2):
            """Wait until these members train again, and check the restarts and the bytes that this has taken."""
            witness.wait_for_training(len(members), n_steps=n_steps, after_start=len(starts))
            starts.append(len(members))
            assert witness.starts == starts

            for machine in members:
                received, sent = (n_bytes / n_parameters for n_bytes in bytes_of_last_restart(machine))
                line = f"{method}, {event}: {machine.directory.name} received {received:.2f} and sent {sent:.2f}"
                print(line, "bytes per parameter")

                needed = MODEL[method] * (machine in receivers)
                if not needed <= received <= needed + overhead:
                    excess.append(line)

        for machine in machines:
            machine.start(lead if machine is first else follow)
        expect("joint start", machines, overhead=RESTART_WITH_PROBE)

        leaver.send("INT")
        leaver.exit_code()
        expect("leave", machines[:4])
        assert "node4 left the run" in witness.output

        killed.power_off()
        expect("kill", machines[:3], n_steps=MAX_MISSED_STEPS + 2)
        assert "node3 was lost" in witness.output

        for machine in (killed, leaver):
            machine.start(follow)
        expect(
            "return", machines, receivers=(killed, leaver), overhead=RESTART_WITH_PROBE, n_steps=MAX_MISSED_STEPS + 2
        )

        first.power_off()
        first.start(lead)
        expect("crash of the first", machines, receivers=(first,), overhead=RESTART_WITH_PROBE)

        n_steps = cool_down(first, lead)
        assert [machine.exit_code() for machine in machines] == [0] * 5

    assert excess == []
    assert_same_result(machines, n_steps, n_parameters, scored="global" if method == "streaming" else "replicas")
    assert not any("Traceback" in machine.output for machine in machines)

    # No step is repeated. After a crash, the witness may skip the few that another survivor had completed.
    assert all(0 < later - earlier <= 3 for earlier, later in pairwise(witness.steps))
