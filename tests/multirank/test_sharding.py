"""The wrappers refuse a model that FSDP has sharded, and take one that it has left whole."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

from decent import AllReduceDP
from tests.multirank.own_loop import WRAPPERS, loss_of, net, raises_naming, train
from tests.multirank.workers import in_workers

pytestmark = pytest.mark.extended

CPU = torch.device("cpu")


def ddp(module):
    return AllReduceDP(module, CPU)


def sharded_models():
    """Yield each model with the name of its sharded part."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))

    yield FullyShardedDataParallel(net(), device_id=CPU), "the module"
    yield FullyShardedDataParallel(net(), device_id=CPU, use_orig_params=True), "the module"
    yield fully_shard(net(), mesh=mesh), "the module"
    yield parallelize_module(net(), mesh, {"3": ColwiseParallel()}), "3"

    frozen_base = net()
    frozen_base[1] = FullyShardedDataParallel(frozen_base[1].requires_grad_(False), device_id=CPU)
    yield frozen_base, "1"

    gathered = fully_shard(net(), mesh=mesh)
    gathered.unshard()
    yield gathered, "the module"


@in_workers(2)
def test_sharded_model_is_refused():
    for module, part in sharded_models():
        for wrap in (ddp, *WRAPPERS.values()):
            with raises_naming(ValueError, f"{part} is sharded by FSDP"):
                wrap(module)


@in_workers(2)
def test_fsdp_over_one_rank_gossips_like_the_plain_model():
    local_group, _ = dist.new_subgroups(group_size=1)
    whole = FullyShardedDataParallel(net(), device_id=CPU, process_group=local_group)

    losses = []
    for module in (whole, net()):
        model = WRAPPERS["gossip"](module)
        train(model, torch.optim.SGD(model.parameters(), lr=0.1), range(3))
        losses.append(loss_of(model, step=3))
    torch.testing.assert_close(*losses)


@in_workers(1)
def test_single_rank_trains_with_ddp_around_fully_shard():
    model = ddp(fully_shard(net(), mesh=init_device_mesh("cpu", (1,))))
    first_loss = loss_of(model, step=0)
    first_loss.backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    assert loss_of(model, step=0) < first_loss
