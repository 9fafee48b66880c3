"""examples/plain_train.py is a second, independent loop: it reaches train.py's parameters, or refuses the settings."""

import itertools
import shutil
import subprocess
import sys

import pydantic
import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import config
from data.vocabulary import OwnEncoding, keep_encoding
from scripts import sample
from tests.support.faults.disks import fill_disk
from tests.support.injection import arm, inject
from tests.support.launcher import ROOT, VOCAB_SIZE, assert_refused
from tests.support.plain_train import LARGE_EPS, PLAIN_TRAIN_PY, assert_same_training, saved_model_path

# Each worker has micro-batches of 3 and 2 sequences, and the run ends between two regular evaluations.
SCALED_DOWN = f"""
    model.n_layers=1 model.n_heads=2 model.n_embd=16 model.vocab_size={VOCAB_SIZE} model.dropout=0.1
    train.context_length=16 train.global_batch_size=20 train.micro_batch_size=3 train.n_steps=10
    train.compile=false train.amp=false train.lr_schedule.warmup_steps=2 train.lr_schedule.lr=1e-2
    train.grad_norm_clip=0.5 train.optim.embedding_lr_factor=2 log.wandb_log=false log.eval_interval=6 log.eval_steps=1
""".split()


def add_future_key():
    train_config = pydantic.create_model("TrainConfig", __base__=config.TrainConfig, noise=(float, 0.0))
    config.Config = pydantic.create_model("Config", __base__=config.Config, train=(train_config, train_config()))


def assert_equals_train_py(launcher, *overrides, **options):
    plain = launcher.run(*overrides, LARGE_EPS, train_py=PLAIN_TRAIN_PY, code=0, **options)
    assert_same_training(plain, launcher.run(*overrides, LARGE_EPS, code=0, **options))


@pytest.mark.parametrize("name", ["gpt2-small", "decent-gpt2-small"])
def test_papers_arms_reach_the_parameters_of_train_py(launcher, name):
    assert_equals_train_py(launcher, *SCALED_DOWN, config=ROOT / f"config/{name}.toml", n=4, nodes=2)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("n_workers", "overrides"),
    [
        (1, "train.grad_norm_clip=0 train.sampling=epochs log.eval_full=true train.max_tokens=1000"),
        (6, "train.global_batch_size=6 train.topology=None train.topology_node_size=2"),
        (3, "train.global_batch_size=6 train.topology=ring train.optim.nesterov=true train.lr_schedule.name=wsd"),
        (4, "train.topology=None train.topology_node_size=1 train.seed=7 model.n_positions=20"),
        (2, "train.optim.name=muon train.average_moments_every=0 train.timeout_s=99 log.keep_checkpoints=1"),
    ],
)
def test_other_accepted_settings_reach_the_parameters_of_train_py(launcher, n_workers, overrides):
    assert_equals_train_py(launcher, *overrides.split(), n=n_workers)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("overrides", "cause"),
    [
        ("train.backend=diloco train.outer_every=2", "train.backend=diloco"),
        ("train.amp=float16", "train.amp=float16"),
        ("train.comm_dtype=int8", "train.comm_dtype=int8"),
        ("train.gossip_every=2", "train.fragments=2"),
        ("train.optim.name=muon", "train.average_moments_every=0"),
        ("model.architecture=llama", "model.architecture=llama"),
        ("init_from=gpt2", "init_from=gpt2"),
        ("train.noise=0.1", "lacks train.noise=0.1"),
        ("train.topology=alternating-exp-ring", "even number of nodes"),
        ("train.device=cuda", "0 GPUs"),
        ("data_dir=missing", "missing"),
    ],
)
def test_setting_that_it_cannot_follow_is_refused_in_one_line(launcher, overrides, cause):
    assert_refused(launcher.run(*overrides.split(), train_py=PLAIN_TRAIN_PY, first=inject(add_future_key)), cause)


@pytest.mark.extended
def test_sample_reads_the_saved_model_with_its_tokenizer(launcher, tmp_path, capsys):
    corpus = shutil.copytree(launcher.corpus, tmp_path / "corpus")
    keep_encoding(OwnEncoding({f"<{i}>": i for i in range(VOCAB_SIZE)}), corpus)
    run = launcher.run(f"data_dir={corpus}", train_py=PLAIN_TRAIN_PY, code=0)
    shutil.rmtree(corpus)

    assert sample.main([str(saved_model_path(run)), "--prompt", "<7>"]) == 0
    assert "<7><" in capsys.readouterr().out


def after_step_7(fault):
    strike = arm()
    steps = itertools.count(1)

    def after_step(optimizer, *_):
        if next(steps) != 7:
            return

        strike()
        if fault == "NaN":
            optimizer.param_groups[0]["params"][0].data.fill_(torch.nan)
        else:
            fill_disk(max_file_bytes=9000)

    register_optimizer_step_post_hook(after_step)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "stops_on_nan", "n_workers", "code"),
    [("NaN", "true", 2, 1), ("NaN", "false", 1, 0), ("full disk", "true", 1, 1)],
)
def test_saved_model_survives_a_fault(launcher, fault, stops_on_nan, n_workers, code):
    options = {"train_py": PLAIN_TRAIN_PY, "first": inject(after_step_7, fault)}
    run = launcher.run(f"train.stop_on_nan={stops_on_nan}", n=n_workers, code=code, **options)

    assert torch.load(saved_model_path(run))["step"] == 5
    assert ("Step 12" in run.stderr[0]) == (code == 0)


@pytest.mark.extended
def test_it_starts_by_its_path_in_a_checkout(launcher, tmp_path):
    command = [sys.executable, *launcher.arguments(None, ("train.n_steps=3",), PLAIN_TRAIN_PY)]
    subprocess.run(command, cwd=tmp_path, env=launcher.environment(tmp_path, {"PYTHONPATH": ""}), check=True)
    assert list(tmp_path.glob("log/plain-*.pth"))


@pytest.mark.extended
def test_as_a_module_it_takes_the_model_of_the_current_directory(launcher, tmp_path):
    (tmp_path / "model.py").write_text("raise SystemExit(7)")
    environment = launcher.environment(tmp_path, {"PYTHONPATH": str(ROOT)})
    assert subprocess.run([sys.executable, "-m", "examples.plain_train"], cwd=tmp_path, env=environment).returncode == 7
