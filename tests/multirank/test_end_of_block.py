"""Models that outlive the block of `connected`. This file is also the program of each worker."""

from pathlib import Path

import pytest
import torch
from torch import nn

from decent import AllReduceDP, DecentDP, StopRequest, World

X = torch.ones(3, 4)


def wrap_in_all_ways(world):
    gossip = [{"topology": name} for name in ("complete", "exp", "ring", "alternating-exp-ring")]
    gossip += [{"comm_dtype": torch.int8}, {"gossip_every": "auto"}, {"island_size": 2}]
    models = [DecentDP(nn.Linear(4, 4), local_world_size=1, **options) for options in gossip]
    moments = [torch.zeros(9)]
    models[0].average_also(lambda: moments, 2)
    return [*models, *(AllReduceDP(nn.Linear(4, 4), world.device, comm_dtype=sent) for sent in (None, torch.bfloat16))]


def take_step(model):
    model(X).sum().backward()
    model.mix()
    model.exchange()


def test_no_thread_of_gloo_outlives_the_block(launcher):
    """One that frees a tensor while Python ends would abort the process."""
    launcher.run(n=2, train_py=Path(__file__), code=0)


if __name__ == "__main__":
    world, models = World.from_env(), []
    for _ in range(2):
        with world.connected(timeout_s=20) as liveness:
            for model in models:  # of the block before
                with pytest.raises(RuntimeError, match="wrap its module again"):
                    take_step(model)
            stop, models = StopRequest(world, liveness), wrap_in_all_ways(world)
            for model in models:
                torch.optim.SGD(model.parameters())  # imports more of torch
                take_step(model)
                stop.agreed(1)
        threads = [path.read_text() for path in Path("/proc/self/task").glob("*/comm")]
        assert not [name for name in threads if "gloo" in name]
        for model in models:
            own = nn.Linear(4, 4)
            own.load_state_dict(model.module.state_dict())
            with torch.no_grad():
                assert torch.equal(model(X), own(X))
            model(X).sum().backward()
