"""Which runs of train.py get alternating-exp-ring on an odd number of nodes, and which keep another topology."""

import json
import re
import shutil

import pytest

from decent.ranks.launch import LOCAL_RUN_ID
from decent.run.checkpoint import manager
from tests.support.checkpoints import SAVING, assert_equal, rewind, run_in, saved_states
from tests.support.injection import NOTHING, inject, replacing
from tests.support.samples import FILES, write_sample_corpus

pytestmark = pytest.mark.extended

AER = "alternating-exp-ring"
DEFAULT = ("train.topology=None", "train.global_batch_size=12", *SAVING)
INT8 = ("train.comm_dtype=int8", "train.fragments=2")
THREE_NODES = {"n": 6, "nodes": 3}
ELASTIC = {"TORCHELASTIC_MAX_RESTARTS": "9", "TORCHELASTIC_RUN_ID": LOCAL_RUN_ID}


def topology_of(run):
    [name] = re.findall(r"gossip with topology ([\w-]+)", run.stderr[0])
    return name


def save_like_version_0_12():
    @replacing(manager, "describe_run")
    def describe_run(original, *args):
        return {key: value for key, value in original(*args).items() if key != "topology"}


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ("", AER),
        ("train.shares=[1,1,2]", "ring"),
        ("train.shares=auto", "ring"),
        ("train.island_size=node", "exp"),
    ],
)
def test_new_run_alternates_if_its_nodes_have_several_equal_replicas(launcher, keys, name):
    run = launcher.run(*DEFAULT, "train.n_steps=3", *keys.split(), **THREE_NODES, code=0)
    assert topology_of(run) == name


@pytest.mark.parametrize("name", [None, AER])
def test_elastic_run_uses_exp(launcher, name):
    run = launcher.run(*DEFAULT, "train.n_steps=3", f"train.topology={name}", **THREE_NODES, env=ELASTIC, code=0)
    assert topology_of(run) == "exp"


@pytest.mark.parametrize("name", ["exp", AER])
@pytest.mark.parametrize("source", ["the run directory of version 0.12", "a checkpoint without its run directory"])
def test_resume_keeps_the_topology_and_is_bitwise_identical(launcher, tmp_path, name, source):
    is_old = "0.12" in source
    first = inject(save_like_version_0_12) if is_old else NOTHING
    uninterrupted = launcher.run(*DEFAULT, *INT8, f"train.topology={name}", **THREE_NODES, first=first, code=0)

    log_dir = tmp_path / "log"
    keys = []
    if is_old:
        rewind(uninterrupted, log_dir, to_step=5)
    else:
        copy = shutil.copytree(uninterrupted.dir / "checkpoint/step-000000005", tmp_path / "kept/step-000000005")
        keys = [f"checkpoint={copy}"]
    resumed = run_in(log_dir, launcher, *DEFAULT, *INT8, *keys, **THREE_NODES, code=0)

    assert topology_of(resumed) == name
    for state, expected in zip(saved_states(resumed), saved_states(uninterrupted), strict=True):
        assert_equal(state["model"], expected["model"])


def test_stored_checkpoint_alone_resumes_with_its_topology_to_its_loss(launcher, tmp_path):
    write_sample_corpus(tmp_path / "data")
    stored = FILES / "e88ddc56/run"
    shutil.copytree(stored / "checkpoint", tmp_path / "kept")
    expected = json.loads((stored / "metrics.jsonl").read_text().splitlines()[-1])

    keys = (f"data_dir={tmp_path}/data", f"checkpoint={tmp_path}/kept", "train.topology=None")
    run = launcher.run(*keys, config=stored / "config.toml", n=6, code=0)
    assert topology_of(run) == AER
    assert run.metrics[-1]["val_loss"] == pytest.approx(expected["val_loss"], rel=1e-4)


@pytest.mark.parametrize(("n_first_nodes", "name"), [(2, AER), (1, "exp")])
def test_run_keeps_its_topology_when_it_moves_to_three_nodes(launcher, tmp_path, n_first_nodes, name):
    run_in(tmp_path, launcher, *DEFAULT, *INT8, "train.n_steps=6", n=2, nodes=n_first_nodes, code=0)
    assert topology_of(run_in(tmp_path, launcher, *DEFAULT, *INT8, **THREE_NODES, code=0)) == name


def test_weights_of_another_backend_begin_a_new_run(launcher):
    ddp = launcher.compare_with("train.backend=pytorchddp")
    run = launcher.run(*DEFAULT, "train.n_steps=3", f"checkpoint={ddp.dir}", **THREE_NODES, code=0)
    assert topology_of(run) == AER
