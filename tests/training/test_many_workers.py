"""The sockets between many workers, and the limit on open files."""

import os
import resource

import pytest
import torch.distributed as dist
from torch import nn

from decent import DecentDP
from tests.support.checkpoints import run_in, saved_states, steps_saved
from tests.support.injection import inject
from tests.support.launcher import ROOT

AER = "train.topology=alternating-exp-ring"


def limit_open_files(soft, hard=None):
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard or resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def test_workers_raise_a_soft_limit_that_is_too_low(launcher):
    run = launcher.run(AER, "train.n_steps=3", n=4, nodes=2, first=inject(limit_open_files, 30, 100))
    assert run.codes == [0] * 4


def wrap_in_own_process_group():
    dist.init_process_group("gloo")
    limit_open_files(len(os.listdir("/dev/fd")) + 3)
    DecentDP(nn.Linear(2, 2), "exp")
    dist.destroy_process_group()


@pytest.mark.extended
def test_library_raises_the_limit_in_a_program_with_its_own_process_group(launcher):
    launcher.run_instead(inject(wrap_in_own_process_group), n=4, code=0)


@pytest.mark.slow
@pytest.mark.timeout(1300)
def test_64_workers_train_under_a_soft_limit_of_256_files_and_resume_on_15_nodes(launcher, tmp_path):
    scaled_down = """
        model.n_layers=1 model.n_heads=2 model.n_embd=16 model.vocab_size=320 in_memory=false
        train.context_length=16 train.global_batch_size=960 train.compile=false train.amp=false
        train.lr_schedule.warmup_steps=2 train.lr_schedule.lr=1e-2 log.wandb_log=false log.eval_steps=1
    """.split()

    def train(n_nodes, n_steps):
        return run_in(
            tmp_path,
            launcher,
            *scaled_down,
            f"train.n_steps={n_steps}",
            config=ROOT / "config/decent-gpt2-small.toml",
            n=4 * n_nodes,
            nodes=n_nodes,
            first=inject(limit_open_files, 256),
            timeout_s=600,
            code=0,
        )

    first = train(n_nodes=16, n_steps=10)
    assert len(saved_states(first)) == 64
    first_loss, _ = first.losses[-1]

    resumed = train(n_nodes=15, n_steps=20)
    assert "Resumed from" in resumed.stderr[0]
    assert "alternating-exp-ring" in resumed.stderr[0]
    assert steps_saved(tmp_path)[-1] == 20
    assert len(saved_states(resumed)) == 60
    assert resumed.losses[-1][0] < first_loss
