"""Saving after the loss of a rank in a user's own loop, and continuing with the survivors."""

import os
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from decent import DecentDP, PeerError, World
from decent.ranks.collectives import are_equal
from tests.multirank.own_loop import WRAPPERS, equal, loss_of, net, train
from tests.multirank.workers import in_workers, run_workers

ALL_WRAPPERS = {
    **WRAPPERS,
    "gossip in int1": lambda module: DecentDP(module, comm_dtype="int1"),
    "gossip with auto": lambda module: DecentDP(module, fragments="auto"),
}
LOST_RANK = 0


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def lose_a_rank(directory):
    """Train until rank 0 is gone. Rank 2 has also saved an earlier step, as if it had noticed the loss sooner."""
    world = World.from_env()
    try:
        with world.connected(timeout_s=30):
            models = {name: wrap(net()) for name, wrap in ALL_WRAPPERS.items()}
            for name, model in models.items():
                train(model, sgd(model), range(3))
                torch.save(model.training_state(), directory / f"{name}-{world.rank}-earlier.pt")
                train(model, sgd(model), range(3, 5))

            world.barrier()
            if world.rank == LOST_RANK:
                os._exit(0)
            for model in models.values():
                with pytest.raises(PeerError):
                    train(model, sgd(model), range(5, 12))
            world.barrier()
    except PeerError:
        for name, model in models.items():
            torch.save(model.training_state(), directory / f"{name}-{world.rank}.pt")


def continue_from(directory, suffixes):
    for name, wrap in ALL_WRAPPERS.items():
        states = [torch.load(directory / f"{name}-{suffix}.pt", weights_only=True) for suffix in suffixes]
        state = states[dist.get_rank()]
        if "earlier" in suffixes[dist.get_rank()]:
            state["interrupted"] = True
            if "kind" in state["in_flight"]:
                state["in_flight"]["gossip_every"] = 3  # as if "auto" had chosen otherwise

        model = wrap(net(seed=1))
        model.load_training_state(state)
        assert model.step == max(state["in_flight"]["step"] for state in states) >= 5, name
        if "gossip" in name:
            assert len(set(World.from_env().all_gather(model.fragments))) == 1, name
            assert equal(model.module.state_dict().values(), state["module"].values()), name

        # The ranks learn on, and reach consensus once the updates stop.
        loss_before = loss_of(model, 0).item()
        train(model, sgd(model), range(4))
        distance_before = model.consensus_distance()
        n_steps = 200 if "int1" in name else 60  # Signs take long to move a lone outlier.
        train(model, torch.optim.SGD(model.parameters(), lr=0), range(n_steps + model.step % 2))
        assert loss_of(model, 0).item() < loss_before, name
        distance = model.consensus_distance()
        assert distance <= distance_before / 4, (name, distance, distance_before)
        if "outer" in model.in_flight():
            assert are_equal(model.in_flight()["outer"][0]), name


@pytest.mark.extended
@pytest.mark.fault
def test_survivors_save_and_continue_from_different_steps(launcher, tmp_path):
    launcher.run(str(tmp_path), n=3, train_py=Path(__file__), code=0)
    for suffixes in (["1", "2-earlier"], ["2"]):
        run_workers(launcher, len(suffixes), continue_from, tmp_path, suffixes)


@in_workers(2)
def test_ranks_of_an_island_must_continue_from_the_same_weights():
    def state_of(seed):
        state = DecentDP(net()).training_state()
        return {**state, "module": net(seed).state_dict(), "interrupted": True}

    model = DecentDP(net(), island_size=2)
    with pytest.raises(ValueError, match=r"ranks 0 and 1 .* island"):
        model.load_training_state(state_of(seed=1 + dist.get_rank()))
    assert equal(model.parameters(), net().parameters())

    model.load_training_state(state_of(seed=1))
    assert equal(model.parameters(), net(seed=1).parameters())


def average_on_one_rank():
    world = World.from_env()
    with pytest.raises(PeerError) as caught, world.connected(timeout_s=2):  # noqa: PT012
        model = DecentDP(net(), timeout_s=30)
        if world.rank == 0:
            model.averaged().__enter__()
        model.exchange()
        model.mix()
    assert world.rank == 1 or "all ranks must enter averaged()" in str(caught.value)


@pytest.mark.slow
@pytest.mark.fault
def test_timeout_of_averaged_on_one_rank_names_that_cause(launcher):
    launcher.run(n=2, train_py=Path(__file__), code=0)


if __name__ == "__main__":
    if Path(sys.argv[-1]).is_dir():
        lose_a_rank(Path(sys.argv[-1]))
    else:
        average_on_one_rank()
