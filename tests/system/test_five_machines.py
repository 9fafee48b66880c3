"""Five machines with their own disks, on unequal links, go through every kind of change of members.

Each change must take one restart, and send a model only to machines that lack one. With -s, the test prints the bytes
per parameter from which docs/internet.md computes its pauses.
"""

from functools import partial
from itertools import pairwise

import pytest

from config import load_config
from decent.run.checkpoint.handover import MAX_MISSED_STEPS
from scripts.lab.network import build_lab
from tests.support.machines import ENDLESS, JOIN, Machine, stopping

pytestmark = [pytest.mark.lab, pytest.mark.slow, pytest.mark.fault]

RATES = ["100mbit", "100mbit", "50mbit", "30mbit", "20mbit"]
FIRST_ADDRESS = "10.88.0.11"

# 2.4M parameters, of which the steps themselves send next to nothing.
SETTINGS = (
    "model.vocab_size=50304 model.n_embd=48 train.context_length=2 train.global_batch_size=10 train.fragments=64 "
    "train.optim.name=muon train.optim.accum_steps=1"
)
METHODS = {"gossip": "", "streaming": "train.backend=diloco train.streaming=true"}

# In bytes per parameter. Beside so small a model, connecting and the probe of the links count too.
MODEL = 2
RESTART = 0.25
RESTART_WITH_PROBE = 0.9

# After every training step, the worker records its process id and the bytes that its machine has received and sent.
# Then it sleeps, so that it does not starve the processes that are starting.
COUNT_BYTES = """
def count_bytes(*_):
    if "RANK" in os.environ and os.path.exists(os.environ["DECENT_JOIN_NOTES"] + "/is_training"):
        counters = [open(f"/sys/class/net/eth0/statistics/{name}_bytes").read().strip() for name in ("rx", "tx")]
        with open("traffic", "a") as file:
            print(os.getpid(), *counters, file=file)
        time.sleep(0.4)

def watch_imports_to_count(event, arguments):
    if event == "import" and arguments[0] == "decent.run.start":
        from torch.optim.optimizer import register_optimizer_step_post_hook
        register_optimizer_step_post_hook(count_bytes)

sys.addaudithook(watch_imports_to_count)
"""


def build_machines(lab, launcher, tmp_path):
    machines = []
    for node in lab.nodes:
        machine = Machine(launcher, tmp_path / node, partial(lab.command, node=node, cwd=tmp_path / node), step_s=0)
        with open(machine.directory / "sitecustomize.py", "a") as file:
            file.write(COUNT_BYTES)
        machines.append(machine)
    return machines


def bytes_of_last_restart(machine):
    """Return what a machine has received and sent between the last step of a worker and the first of the next."""
    lines = (machine.directory / "traffic").read_text().splitlines()
    records = [[0, 0, 0]] + [list(map(int, line.split())) for line in lines]
    pids = [pid for pid, _, _ in records]
    first = pids.index(pids[-1])

    _, received_before, sent_before = records[first - 1]
    _, received, sent = records[first]
    return received - received_before, sent - sent_before


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("method", METHODS)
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

                needed = MODEL * (machine in receivers)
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

    assert excess == []
    assert not any("Traceback" in machine.output for machine in machines)

    # No step is repeated. After a crash, the witness may skip the few that another survivor had completed.
    assert all(0 < later - earlier <= 3 for earlier, later in pairwise(witness.steps))
