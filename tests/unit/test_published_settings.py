"""The files that repeat a published experiment have its values. No small run would notice a wrong one."""

import itertools
import tomllib

import pytest

from config import load_config
from decent.settings.schema import flatten
from tests.support.launcher import ROOT

# Both arms of the paper's experiment. This includes the defaults that the experiment relies on.
PAPER = {
    "log_dir": "./log",
    "dataset": "openwebtext",
    "in_memory": True,
    "log.wandb_log": True,
    "log.wandb_project": "gpt2-owt",
    "log.eval_interval": 1000,
    "log.eval_steps": 200,
    "log.eval_full": False,
    "log.checkpoint_interval": 5000,
    "train.seed": 42,
    "train.global_batch_size": 480,
    "train.context_length": 1024,
    "train.n_steps": 600_000,
    "train.sampling": "random",
    "train.grad_norm_clip": 1.0,
    "train.step_scale": 1.0,
    "train.compile": True,
    "train.amp": True,
    "train.comm_dtype": "float32",
    "train.optim.eps": 1e-8,
    "train.optim.weight_decay": 0.1,
    "train.optim.embedding_lr_factor": 1.0,
    "train.lr_schedule.name": "cosine",
    "train.lr_schedule.lr": 6e-4,
    "train.lr_schedule.warmup_steps": 2000,
    "train.lr_schedule.eta_min": 6e-5,
    "model.architecture": "gpt2",
    "model.n_layers": 12,
    "model.n_heads": 12,
    "model.n_embd": 768,
    "model.dropout": 0.0,
    "model.vocab_size": 50304,
    "model.bias": False,
}
DDP_ARM = {
    "train.backend": "pytorchddp",
    "train.optim.name": "adamw",
    "train.optim.betas": (0.9, 0.95),
}
GOSSIP_ARM = {
    "train.backend": "decentdp",
    "train.gossip_every": 1,
    "train.island_size": 1,
    "train.optim.name": "accumadamw",
    "train.optim.betas": (0.9, 0.98),
    "train.optim.accum_steps": 8,
    "train.optim.mean_of": 1,
    "train.optim.nesterov": False,
}

# The command for CPUs in nanoGPT's README, over its config/train_shakespeare_char.py and the defaults of its train.py.
NANOGPT = {
    "data_dir": "nanoGPT/data/shakespeare_char",
    "log.wandb_log": False,
    "log.eval_interval": 250,
    "log.eval_steps": 20,
    "train.backend": "pytorchddp",
    "train.global_batch_size": 12,
    "train.context_length": 64,
    "train.n_steps": 2000,
    "train.sampling": "random",
    "train.grad_norm_clip": 1.0,
    "train.compile": False,
    "train.amp": False,
    "train.optim.name": "adamw",
    "train.optim.betas": (0.9, 0.99),
    "train.optim.eps": 1e-8,
    "train.optim.weight_decay": 0.1,
    "train.lr_schedule.name": "cosine",
    "train.lr_schedule.lr": 1e-3,
    "train.lr_schedule.warmup_steps": 100,
    "train.lr_schedule.eta_min": 1e-4,
    "model.n_layers": 4,
    "model.n_heads": 4,
    "model.n_embd": 128,
    "model.dropout": 0.0,
    "model.vocab_size": 65,
    "model.bias": False,
}

# llm.c's scripts/run_gpt2_124M.sh, whose options stand beside their values, over the defaults of its train_gpt2.cu.
LLMC = {
    "data_dir": "modded-nanogpt/data/fineweb10B",
    "log.wandb_log": False,
    "log.eval_interval": 250,  # -v
    "log.eval_steps": 20,
    "log.checkpoint_interval": 5000,  # -n
    "train.backend": "pytorchddp",
    "train.global_batch_size": 524_288 // 1024,  # -d, in tokens
    "train.context_length": 1024,  # -t
    "train.n_steps": 19_560,  # as in the published log
    "train.sampling": "epochs",
    "train.grad_norm_clip": 1.0,
    "train.optim.name": "adamw",
    "train.optim.betas": (0.9, 0.95),
    "train.optim.eps": 1e-8,
    "train.optim.weight_decay": 0.1,  # -c
    "train.lr_schedule.name": "cosine",
    "train.lr_schedule.lr": 6e-4,  # -l
    "train.lr_schedule.warmup_steps": 700,  # -u
    "train.lr_schedule.eta_min": 0.0,  # -q
    "model.n_layers": 12,  # -e d12
    "model.n_heads": 12,
    "model.n_embd": 768,
    "model.dropout": 0.0,
    "model.vocab_size": 50304,
    "model.bias": True,
}

SETTINGS = {
    "gpt2-small.toml": PAPER | DDP_ARM,
    "decent-gpt2-small.toml": PAPER | GOSSIP_ARM,
    "shakespeare-char.toml": NANOGPT,
    "llmc-gpt2-small.toml": LLMC,
}

SBATCH_REQUESTS = [
    "--nodes=4",
    "--ntasks-per-node=1",
    "--gpus-per-node=4",
    "--cpus-per-task=32",
    "--time=2-00:00:00",
    "--output=log/%j.out",
    "--open-mode=append",
    "--requeue",
    "--signal=B:USR1@300",
]


@pytest.mark.parametrize("name", SETTINGS)
def test_configuration_has_the_values_of_its_source_and_sets_no_others(name):
    path = ROOT / "config" / name
    expected = SETTINGS[name]

    resolved = load_config(path).by_key()
    assert {key: resolved[key] for key in expected} == expected

    written = dict(flatten(tomllib.loads(path.read_text())))
    assert written.keys() <= expected.keys()


@pytest.mark.parametrize(("name", "job_name"), [("16xA100.sh", "gpt2-small"), ("d-16xA100.sh", "d-gpt2-small")])
def test_sbatch_script_requests_the_papers_resources(name, job_name):
    lines = (ROOT / "scripts" / name).read_text().splitlines()
    header = itertools.takewhile(lambda line: line.startswith("#"), lines)  # SLURM stops at the first command.
    requests = [line.removeprefix("#SBATCH ") for line in header if line.startswith("#SBATCH ")]
    assert requests == [f"--job-name={job_name}", *SBATCH_REQUESTS]
