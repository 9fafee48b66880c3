"""The estimates of traffic and memory count the momentum that the optimizer really offers for averaging."""

import pytest
import torch

from config import load_config
from decent.run.hardware.memory import MOMENTUM_COPIES, exchange_bytes
from model import GPT
from optim import build_optimizer
from scripts.common.hardware import configured_method
from scripts.common.runtime_model import Work
from tests.support.launcher import ROOT


@pytest.mark.parametrize("name", ["muon", "accumadamw"])
def test_estimates_count_only_the_averaged_momentum(name):
    def configure(every):
        keys = f"train.optim.name={name} train.optim.mean_of=8 train.average_moments_every={every}"
        return load_config(ROOT / "config/islands-gpt2-small.toml", keys.split())

    cfg = configure(every=1)
    local_cfg = configure(every=0)
    with torch.device("meta"):
        gpt = GPT(cfg.model, cfg.train.context_length)
    optimizer = build_optimizer(gpt, cfg.train.optim, lr=0.1, embedding=gpt.wte.weight)
    n_averaged = sum(m.numel() for m in optimizer.first_moments())
    parameter_bytes = 4 * gpt.num_params(non_embedding=False)

    work = Work(0, 0, 0, parameter_bytes)
    sent, sent_without = (configured_method(c, 2, 1).step_bytes(work, period=1) for c in (cfg, local_cfg))
    assert sent - sent_without == pytest.approx(n_averaged, rel=1e-3)  # one byte each

    memory = exchange_bytes(cfg, parameter_bytes) - exchange_bytes(local_cfg, parameter_bytes)
    assert memory == pytest.approx(MOMENTUM_COPIES * 4 * n_averaged, rel=1e-3)
