"""Which runs of train.py get alternating-exp-ring on an odd number of nodes, and which keep another topology."""

import json
import re
import shutil

import pytest

from decent.ranks.launch import LOCAL_RUN_ID
from decent.run.checkpoint import storage
from tests.support.checkpoints import SAVING, assert_equal, rewind, run_in, saved_states
from tests.support.samples import FILES, write_sample_corpus

pytestmark = pytest.mark.extended

AER = "alternating-exp-ring"
DEFAULT = ("train.topology=None", "train.global_batch_size=12", *SAVING)
INT8 = ("train.comm_dtype=int8", "train.fragments=2", "log.eval_interval=12")
THREE_NODES = {"n": 6, "nodes": 3}
ELASTIC = {"TORCHELASTIC_MAX_RESTARTS": "9", "TORCHELASTIC_RUN_ID": LOCAL_RUN_ID}


def topology_of(run):
    [name] = re.findall(r"gossip with topology ([\w-]+)", run.stderr[0])
    return name


def uninterrupted_run(launcher, name):
    """Return the shared run with a topology. It gets alternating-exp-ring by default."""
    keys = [] if name == AER else [f"train.topology={name}"]
    return launcher.compare_with(*DEFAULT, *INT8, *keys, **THREE_NODES)


def test_new_run_alternates_if_its_nodes_have_several_equal_replicas(launcher):
    assert topology_of(uninterrupted_run(launcher, AER)) == AER


@pytest.mark.parametrize(
    ("key", "name"),
    [("train.shares=[1,1,2]", "ring"), ("train.shares=auto", "ring"), ("train.island_size=node", "exp")],
)
def test_new_run_with_unequal_replicas_or_one_per_node_does_not_alternate(launcher, key, name):
    run = launcher.run(*DEFAULT, "train.n_steps=3", key, **THREE_NODES, code=0)
    assert topology_of(run) == name


@pytest.mark.parametrize("name", [pytest.param(None, marks=pytest.mark.slow), AER])
def test_elastic_run_uses_exp(launcher, name):
    run = launcher.run(*DEFAULT, "train.n_steps=3", f"train.topology={name}", **THREE_NODES, env=ELASTIC, code=0)
    assert topology_of(run) == "exp"


def assert_same_topology_and_models(resumed, uninterrupted, name):
    assert topology_of(resumed) == name
    for state, expected in zip(saved_states(resumed), saved_states(uninterrupted), strict=True):
        assert_equal(state["model"], expected["model"])


def remove_topology_from_index(checkpoint):
    """Version 0.12 did not record it there."""
    index = json.loads((checkpoint / "index.json").read_text())
    del index["about"]["topology"]
    storage.write_index(checkpoint, index["step"], index["about"], index["workers"], here=())


@pytest.mark.parametrize("name", ["exp", AER])
def test_run_directory_of_version_0_12_keeps_its_topology_and_resumes_bitwise(launcher, tmp_path, name):
    uninterrupted = uninterrupted_run(launcher, name)
    rewind(uninterrupted, tmp_path, to_step=5)
    remove_topology_from_index(tmp_path / "run/checkpoint/step-000000005")

    resumed = run_in(tmp_path, launcher, *DEFAULT, *INT8, **THREE_NODES, code=0)
    assert_same_topology_and_models(resumed, uninterrupted, name)


@pytest.mark.parametrize("name", [pytest.param("exp", marks=pytest.mark.slow), AER])
def test_checkpoint_without_its_run_directory_keeps_its_topology_and_resumes_bitwise(launcher, tmp_path, name):
    uninterrupted = uninterrupted_run(launcher, name)
    copy = shutil.copytree(uninterrupted.dir / "checkpoint/step-000000005", tmp_path / "kept/step-000000005")

    resumed = launcher.run(*DEFAULT, *INT8, f"checkpoint={copy}", **THREE_NODES, code=0)
    assert_same_topology_and_models(resumed, uninterrupted, name)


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
