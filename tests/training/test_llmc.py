"""At GPT-2's real size, train.py reaches the losses that llm.c publishes. Pass -rP to see the differences."""

import pytest

from tests.support import llmc
from tests.support.skips import skip_without

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

TOLERANCE = 0.002  # Without the clipping, the largest difference is 0.27.


def assert_published_losses(launcher, directory, *overrides, n):
    try:
        difference = llmc.train(launcher, directory, *overrides, n=n)
    except llmc.MissingInput as error:
        pytest.skip(str(error))

    print(f"largest difference from llm.c: {difference:.5f}")
    assert difference <= TOLERANCE


def test_compiled_ddp_workers_that_accumulate_gradients_match_llmc(launcher, tmp_path):
    skip_without("g++")
    assert_published_losses(launcher, tmp_path, "train.compile=true", "train.micro_batch_size=1", n=2)


def test_gossip_worker_with_accum_adamw_matches_llmc(launcher, tmp_path):
    gossip = ("train.backend=decentdp", "train.optim.name=accumadamw", "train.optim.accum_steps=1")
    betas = "train.optim.betas=0.9,0.95"  # Another optimizer would otherwise get its own defaults.
    assert_published_losses(launcher, tmp_path, *gossip, betas, n=1)
