"""The command `decent join` on two null GPUs, with its rehearsal, its spares and its restarts."""

import pytest

from tests.null_gpu.driver import RTX_4090, T4
from tests.support.join_commands import Commands, Machine, stopping

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(1800)]

# An evaluation reads a loss of 0 over 0 tokens.
SETTINGS = "model.architecture=llama train.optim.name=muon train.amp=true train.stop_on_nan=false"


def test_t4_in_float16_joins_and_leaves_a_card_in_bfloat16(launcher, tmp_path):
    commands = Commands(launcher)
    with stopping(*(Machine(launcher, tmp_path / name, step_s=1) for name in ("first", "friend"))) as (first, friend):
        first.env |= RTX_4090.variables
        friend.env |= T4.variables

        first.start(f"{commands.lead} {SETTINGS}")
        first.wait_for_training(1)
        friend.start(f"{commands.follow} train.compile=true")
        friend.wait_for(lambda: friend.starts, timeout_s=1000)  # Its rehearsal compiles the model.
        friend.wait_for_training(2, n_steps=12)

        friend.send("INT")
        first.wait_for_training(1, after_start=2)

    assert first.starts == [1, 2, 1]
    assert "Precision: bfloat16" in first.output
    assert "Precision: float16 autocast with loss scaling" in friend.output
    assert "Traceback" not in first.output + friend.output
