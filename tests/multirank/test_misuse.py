"""A loop or an argument that cannot work raises an error that says why. A correct loop never does."""

import re
from itertools import permutations, product

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import DecentDP, DiLoCo
from tests.multirank.own_loop import WRAPPERS, adapter_net, loss_of, net, train
from tests.multirank.workers import in_workers, run_workers


def update_through_data(module):
    def update():
        for p in module.parameters():
            p.data -= 0.1 * p.grad

    return update


# Each makes a function that updates the module. Only the first one changes the tensors' version counters.
UPDATES = {
    "AdamW": lambda module: torch.optim.AdamW(module.parameters()).step,
    "fused AdamW": lambda module: torch.optim.AdamW(module.parameters(), fused=True).step,
    "fused SGD of one bias": lambda module: torch.optim.SGD([module[3].bias], fused=True).step,
    "by hand": update_through_data,
}


def run(forward, calls, n_steps):
    for step in range(n_steps):
        loss_of(forward, step).backward()
        for call in calls:
            call()


@in_workers(2)
def test_update_outside_of_mix_and_exchange_raises_by_the_second_step():
    for wrapper, update, position in product(("gossip", "DiLoCo"), UPDATES, (0, 2)):
        model = WRAPPERS[wrapper](net())
        calls = [model.mix, model.exchange]
        calls.insert(position, UPDATES[update](model.module))
        with pytest.raises(RuntimeError, match=re.escape("call optimizer.step() after mix()")):
            run(model, calls, n_steps=2)
        model.wait()


@in_workers(1)
def test_every_rotation_of_the_right_order_is_accepted():
    for update, order in product(UPDATES, permutations(range(3))):
        model = DecentDP(net())
        calls = [model.mix, UPDATES[update](model.module), model.exchange]
        if order in ((0, 1, 2), (1, 2, 0), (2, 0, 1)):
            run(model, [calls[index] for index in order], n_steps=5)
            assert model.step == 5
        else:
            with pytest.raises(RuntimeError, match="changed after exchange"):
                run(model, [calls[index] for index in order], n_steps=5)


@in_workers(1)
def test_loop_without_an_exchange_raises_within_five_steps():
    raises = pytest.raises(RuntimeError, match=r"every rank trains alone: call model\.attach")
    for wrapper, update, n_good_steps in product(("gossip", "DiLoCo"), UPDATES, (0, 3)):
        model = WRAPPERS[wrapper](net())
        step = UPDATES[update](model.module)
        run(model, [model.mix, step, model.exchange], n_good_steps)
        with raises:
            run(model, [step], n_steps=5)

    # The wrapper's forward() may not run at all.
    for forward_of in (lambda model: model.module, lambda model: torch.compile(model, backend="eager")):
        model = DecentDP(net())
        with raises:
            run(forward_of(model), [UPDATES["fused AdamW"](model.module)], n_steps=5)


@in_workers(1)
def test_some_local_steps_between_mix_and_exchange_are_allowed():
    model = DecentDP(net())
    update = UPDATES["fused AdamW"](model.module)
    model.mix()
    run(model, [update], n_steps=50)
    with pytest.raises(RuntimeError, match="without an exchange"):
        run(model, [update], n_steps=60)


@in_workers(2)
def test_changes_that_lose_nothing_are_allowed():
    for wrap in WRAPPERS.values():
        model = wrap(adapter_net())
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)

        for seed in range(5):  # evaluating several checkpoints
            model.module.load_state_dict(net(seed).state_dict())
            with torch.no_grad():
                loss_of(model, 0)

        other = net()  # training another model beside this one
        run(other, [UPDATES["AdamW"](other)], n_steps=5)

        for step in range(5):
            train(model, optimizer, [step])
            model.module[0].weight.mul_(0.9)  # a frozen parameter, such as a teacher's moving average
            with model.averaged():
                loss_of(model, step).backward()
        assert model.step == 5


@in_workers(1)
def test_parameters_that_are_nan_are_not_taken_for_changed():
    model = DecentDP(net())
    model.module[1].weight.data.fill_(torch.nan)
    train(model, torch.optim.SGD(model.parameters()), range(5))
    assert model.step == 5


def half_on_meta():
    return nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta"))


def tied_by_storage():
    module = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 2))
    module[1].weight = nn.Parameter(module[0].weight.T)
    return module


def attach_sharded_optimizer(model):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model.attach(ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1))


WRONG_ARGUMENTS = [
    ("already wrapped in", lambda wrap: wrap(wrap(net()))),
    ("0.weight and 1.weight share memory", lambda wrap: wrap(tied_by_storage())),
    ("max_norm", lambda wrap: wrap(nn.Embedding(4, 2, max_norm=1))),
    ("shares = None must", lambda wrap: wrap(net(), shares=None)),
    ("ZeroRedundancyOptimizer", lambda wrap: attach_sharded_optimizer(wrap(net()))),
    ("must be a torch.nn.Module, not a generator", lambda wrap: wrap(net().parameters())),
    ("already wrapped in DistributedDataParallel", lambda wrap: wrap(nn.parallel.DistributedDataParallel(net()))),
    ("no parameter that requires a gradient", lambda wrap: wrap(net().requires_grad_(False))),
    ("no parameter that requires a gradient", lambda wrap: wrap(nn.ReLU())),
    ("weight has no values yet", lambda wrap: wrap(nn.LazyLinear(2))),
    ("1.weight has no values yet", lambda wrap: wrap(half_on_meta())),
    ("timeout_s = 0 must be", lambda wrap: wrap(net(), timeout_s=0)),
    ("timeout_s = '60' must be", lambda wrap: wrap(net(), timeout_s="60")),
    ("int3", lambda wrap: wrap(net(), comm_dtype="int3")),
    ("needs an optimizer", lambda wrap: wrap(net()).attach()),
    ("not a GradScaler", lambda wrap: wrap(net()).attach(torch.amp.GradScaler("cpu"))),
    ("updates no parameter of this model", lambda wrap: wrap(net()).attach(torch.optim.SGD(net().parameters()))),
    # The ranks disagree.
    ("rank 1 has trainable weight [3, 2]", lambda wrap: wrap(nn.Linear(2, 2 + dist.get_rank()))),
    ("rank 1 has no further tensor", lambda wrap: wrap(nn.Linear(2, 2, bias=dist.get_rank() == 0))),
    ("but rank 0 has trainable 0.weight", lambda wrap: wrap((net, adapter_net)[dist.get_rank()]())),
    ("int8", lambda wrap: wrap(net(), comm_dtype=("float32", "int8")[dist.get_rank()])),
]
WRONG_OUTER_OPTIMIZERS = [{"every": 0}, {"every": 2.5}, {"lr": -1}, {"lr": 0}, {"lr": "0.7"}, {"momentum": 1}]
WRONG_GOSSIP_OPTIONS = {
    "topology = [0] must be a name: unlike DDP, DecentDP takes no device_ids": {"topology": [0]},
    'topology = "star" is not one of': {"topology": "star"},
    "island_size = 3 does not fit": {"island_size": 3},
    "local_world_size = '2' must be an integer": {"local_world_size": "2"},
}


@in_workers(2)
def test_argument_that_cannot_work_is_named_on_every_rank():
    for wrap, (message, misuse) in product((DecentDP, DiLoCo), WRONG_ARGUMENTS):
        with pytest.raises((TypeError, ValueError), match=re.escape(message)):
            misuse(wrap)

    for options in WRONG_OUTER_OPTIMIZERS:
        [(name, value)] = options.items()
        with pytest.raises(ValueError, match=re.escape(f"{name} = {value!r} must be")):
            DiLoCo(net(), **options)

    for message, options in WRONG_GOSSIP_OPTIONS.items():
        with pytest.raises((TypeError, ValueError), match=f"^{re.escape(message)}"):
            DecentDP(net(), **options)


@in_workers(1)
def test_mixing_rule_must_return_the_new_values():
    class InPlace(DecentDP):
        def combine(self, x, wx):
            x.lerp_(wx, 0.5)

    model = InPlace(net())
    model.exchange()
    with pytest.raises(TypeError, match=r"combine\(\) must return a tensor with the shape of x"):
        model.mix()


def refuse_wrong_shares(wrap):
    for shares in ((1, 2, 3), (1, 0)):
        with pytest.raises(ValueError, match="a positive batch size for each of the 2 ranks"):
            wrap(net(), shares=shares)


@pytest.mark.parametrize("wrap", [DecentDP, DiLoCo])
def test_wrong_shares_are_refused(launcher, wrap):
    run_workers(launcher, 2, refuse_wrong_shares, wrap)
