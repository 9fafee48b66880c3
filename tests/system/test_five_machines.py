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
from decent.run.checkpoint.handover import MAX_MISSED_STEPS
from scripts.lab.network import build_lab
from tests.support.checkpoints import assert_equal
from tests.support.long_form import IS_LONG
from tests.support.machines import ENDLESS, JOIN, Machine, stopping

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

# After every training step, the worker records its process id and the bytes that its machine has received and sent.
# Then it sleeps, so that it does not starve the processes that are starting. A machine that has waited in the lobby
# counts from the start of its worker, because its visits there grow with the time that the others need.
COUNT_BYTES = """
def has_note(name):
    return os.path.exists(os.path.join(os.environ["DECENT_JOIN_NOTES"], name))

def count_bytes(direction):
    return int(open(f"/sys/class/net/eth0/statistics/{direction}_bytes").read())

def record_bytes(pid):
    with open("traffic", "a") as file:
        print(pid, count_bytes("rx"), count_bytes("tx"), file=file)

def record_evaluations():
    import contextlib, decent.run.evaluation as evaluation

    @contextlib.contextmanager
    def model_to_score(run, log, model, step, original=evaluation.model_to_score):
        model.wait()  # The exchange in flight belongs to the step.
        run.world.barrier()
        before = count_bytes("tx")
        with original(run, log, model, step) as consensus_distance:
            yield consensus_distance
        with open("evaluations", "a") as file:
            print(step, count_bytes("tx") - before, file=file)

    evaluation.model_to_score = model_to_score
    sys.modules["__main__"].model_to_score = model_to_score

def record_step(*_):
    if has_note("is_training"):
        record_bytes(os.getpid())
        time.sleep(0.4)

def start_recording():
    from torch.optim.optimizer import register_optimizer_step_post_hook
    register_optimizer_step_post_hook(record_step)
    record_evaluations()

def record_first_start():
    if not has_note("has_trained"):
        record_bytes(0)

if "LOCAL_RANK" in os.environ:
    before_import("decent.run.start", start_recording)
    when_worker_starts(record_first_start)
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
@pytest.mark.parametrize("method", METHODS if IS_LONG else ["gossip"])  # test_evening.py also covers streaming.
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
