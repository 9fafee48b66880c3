"""Backends and codecs that users write as CONTRIBUTING.md says, or as it said in an earlier version."""

import copy
import pickle
import runpy
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import DecentDP, DiLoCo, World
from decent.codecs.base import Staged
from decent.gossip.exchange import Exchange
from decent.ranks.collectives import are_equal
from decent.replica.flat import find_spans
from tests.multirank.workers import in_workers
from tests.support.replicas import LocalSGD, assert_exports_completely
from tests.support.samples import FILES

pytestmark = pytest.mark.extended


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(40, 40), nn.Linear(40, 1))


def train(model, until):
    """Add a different random update on each rank until a step, and return all parameters as one vector."""
    for step in range(model.step, until):
        generator = torch.Generator().manual_seed(100 * dist.get_rank() + step)
        model.mix()
        for p in model.parameters():
            p.data += 0.01 * torch.randn(p.shape, generator=generator)
        model.exchange()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def assert_resumes_bitwise(wrap):
    model = wrap(net())
    train(model, 4)
    resumed = wrap(net())
    resumed.load_training_state(copy.deepcopy(model.training_state()))
    assert torch.equal(train(resumed, 9), train(model, 9))


@in_workers(2)
def test_subclass_of_replica_trains_resumes_and_rejoins():
    assert_resumes_bitwise(LocalSGD)

    module = net()
    module[1].bias.requires_grad_(False)
    model = LocalSGD(module)
    assert not are_equal([train(model, 2)])
    module[1].bias.requires_grad_(True)
    train(model, 3)
    assert are_equal(model._flat)
    assert model.n_layouts == 2

    # Rank 1 is a newcomer.
    model.rejoin(model.in_flight() if dist.get_rank() == 0 else {}, step=7, has_newcomers=True)
    assert (model.step, model.n_means) == (7, 1 - dist.get_rank())


class Clipped(DecentDP):
    """Clips the last layer, which it locates in the flat buffer as version 0.2 did."""

    def _start(self, *, repeats=False):
        p = self.module[1].weight
        self._flat[0][p.storage_offset() : p.storage_offset() + p.numel()].clamp_(-0.01, 0.01)
        super()._start(repeats=repeats)


@in_workers(2)
def test_only_a_subclass_with_its_own_start_finds_parameters_by_their_storage_offset():
    model = Clipped(net())
    train(model, 3)
    first, last = (layer.weight[0].abs().max() for layer in model.module)
    assert last <= 0.01 < first

    weight = model.module[1].weight
    assert find_spans(model._flat[0], [weight])[weight].start == weight.storage_offset()
    assert {p.storage_offset() for p in DecentDP(net()).parameters()} == {0}


@in_workers(2)
def test_subclass_with_its_own_start_exports_all_tensors_at_any_time():
    module = nn.Sequential(*net(), nn.Linear(40, 40))
    module[2].weight = module[0].weight
    model = Clipped(module)
    path = f"rank{dist.get_rank()}.safetensors"
    train(model, 3)

    for exported in (model, module, module[1]):
        assert_exports_completely(exported, path)
    with model.averaged():
        assert_exports_completely(module, path)

    # As without a wrapper, the entries are the live values, and only tied ones share a storage.
    state = module.state_dict()
    assert state["1.weight"].data_ptr() == module[1].weight.data_ptr()
    assert state["0.weight"].untyped_storage() is state["2.weight"].untyped_storage()
    assert module.state_dict(keep_vars=True)["1.weight"] is module[1].weight

    train(model, 5)
    assert module[1].weight.storage_offset() > 0
    assert_exports_completely(model.unwrap(), path)
    assert b"decent" not in pickle.dumps(module)


class StartsItself(DecentDP):
    """Replaces _start() without calling the inherited one."""

    def _start(self, *, repeats=False):
        if self.fragments is not None:
            self._exchange.start(self.step, self.fragments, repeats=repeats)


@in_workers(2)
def test_auto_chooses_for_a_subclass_that_starts_the_exchange_itself():
    model = StartsItself(net(), fragments="auto")
    train(model, 2)
    assert model.fragments is not None
    assert model.traffic.sent_bytes > 0


class GridWithMemory:
    """A codec with the interface of version 0.2. Its grid depends on how often it was used, so it has a state."""

    is_stateful = True

    def __init__(self):
        self.past = {"uses": [torch.zeros(())]}

    def stage(self, x, fragment, chunk_size, /, *, repeats):
        self.past["uses"][0] += not repeats
        return Staged(x, out=torch.empty_like(x))

    def commit(self, staged, fragment, /):
        return staged.out

    def restart(self, common, past=None):
        self.past = copy.deepcopy(past) if past else {"uses": [torch.zeros(())]}

    def encode(self, x, side_info, /):
        return (x * self.steps_per_unit).round().to(torch.int8)

    def empty_message(self, x, /):
        return torch.empty_like(x, dtype=torch.int8)

    def average(self, x, sent, received, side_info, weight, /, out):
        torch.add(x, (received.float() - sent.float()) / self.steps_per_unit, alpha=weight, out=out)

    @property
    def steps_per_unit(self):
        return 64 + self.past["uses"][0]


@in_workers(2)
def test_codec_of_version_0_2_is_used_under_both_names_and_resumes():
    for name in ("code", "codec"):

        def plan(exchange, topology, name=name, original=Exchange.plan):
            original(exchange, topology)
            setattr(exchange, name, GridWithMemory())

        with patch.object(Exchange, "plan", plan):
            assert_resumes_bitwise(DecentDP)
            model = DecentDP(net())
            train(model, 3)
            model.wait()

        assert model._exchange.code.past["uses"] == [3]
        assert model.traffic.sent_bytes == 3 * len(model._flat[0])  # one byte per value


def load_copy(path, name):
    return runpy.run_path(str(FILES / path), run_name="my_method")[name]


@in_workers(2)
def test_copies_of_earlier_wrappers_train_like_todays():
    cases = [
        (load_copy("cd65144/diloco.py", "DiLoCo"), DiLoCo, {"every": 2}),
        (load_copy("c57b9ca/diloco.py", "DiLoCo"), DiLoCo, {"every": 2, "comm_dtype": "int8"}),
        (load_copy("c57b9ca/diloco.py", "DiLoCo"), DiLoCo, {"streaming": True, "fragments": 3, "momentum": 0.3}),
        (load_copy("c57b9ca/decent_dp.py", "DecentDP"), DecentDP, {"comm_dtype": "int8", "fragments": 2}),
    ]
    for earlier, today, options in cases:
        # A copy of blocking DiLoCo has its own outer step, which makes no exception of small tensors.
        same_rule = {"exempt_small": False} if "every" in options else {}
        found = train(earlier(net(), **options), 5)
        expected = train(today(net(), **options, **same_rule), 5)
        torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)
        assert_resumes_bitwise(partial(earlier, **options))


@in_workers(2)
def test_copies_of_earlier_wrappers_still_choose_their_fragments():
    gossip = load_copy("c57b9ca/decent_dp.py", "DecentDP")(net(), comm_dtype="auto", fragments="auto")
    streaming = load_copy("c57b9ca/diloco.py", "DiLoCo")(net(), streaming=True)
    for model in (gossip, streaming):
        train(model, 1)
        assert model.fragments is None
        train(model, 30)
        model.wait()
        assert World.from_env().all_gather(model.fragments) == [model.fragments] * 2
        assert model.traffic.sent_bytes > 0


@in_workers(2)
def test_interrupted_states_of_c57b9ca_continue_from_the_later_step():
    state = torch.load(FILES / f"own_loop/c57b9ca-interrupted-rank{dist.get_rank()}.pt", weights_only=True)
    model = DecentDP(nn.Linear(4, 3), "exp", comm_dtype="int8", fragments=2)
    model.load_training_state(state)

    assert model.step == 4
    assert torch.equal(model.module.weight, state["module"]["weight"])
    assert train(model, 8).isfinite().all()
