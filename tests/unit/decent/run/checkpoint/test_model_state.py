"""Weights load through whatever load_state_dict() a model has."""

import pytest
import torch
from torch import nn

from decent.run.checkpoint.model_state import load_model_state_

WEIGHT = torch.full((1, 1), 7.0)


class Renaming(nn.Linear):
    def load_state_dict(self, state):
        state["weight"] = state.pop("kernel")
        super().load_state_dict(state)


class NeedingStrict(nn.Linear):
    def load_state_dict(self, state, strict):
        return super().load_state_dict(state, strict)


class CopyingByHand(nn.Linear):
    def load_state_dict(self, state):
        for name, p in self.named_parameters():
            p.data.copy_(state[name])


class Lenient(nn.Linear):
    def load_state_dict(self, state):
        super().load_state_dict(state, strict=False)


class OnlyStrict(nn.Linear):
    def load_state_dict(self, state, strict=True):
        assert strict
        return super().load_state_dict(state)


class Resizing(nn.Linear):
    """Skips what does not fit, as for a head of another size."""

    def load_state_dict(self, state, strict=True):
        shapes = {name: x.shape for name, x in self.state_dict().items()}
        return super().load_state_dict({name: x for name, x in state.items() if x.shape == shapes.get(name)}, strict)


class DerivingBias(nn.Linear):
    def load_state_dict(self, state, strict=True):
        result = super().load_state_dict({"weight": state["weight"]}, strict)
        if "bias" in result.missing_keys:
            self.bias.data.copy_(self.weight[0])
        return result


@pytest.mark.parametrize(
    "kind", [nn.Linear, Renaming, NeedingStrict, CopyingByHand, Lenient, OnlyStrict, Resizing, DerivingBias]
)
@pytest.mark.parametrize("new_names", [[], ["bias"]])
def test_saved_weights_arrive_and_only_new_ones_are_reported(kind, new_names):
    module = kind(1, 1, bias=bool(new_names))
    assert load_model_state_(module, {"kernel" if kind is Renaming else "weight": WEIGHT}) == (new_names, [], [])
    assert module.weight.item() == 7


def test_model_decides_whether_it_may_lack_a_saved_weight():
    weights = {"weight": WEIGHT, "gain": WEIGHT}
    assert load_model_state_(nn.Linear(1, 1, bias=False), weights) == ([], [], ["gain"])
    assert load_model_state_(Lenient(1, 1, bias=False), weights) == ([], ["gain"], [])


@pytest.mark.parametrize("bias", [False, True])
def test_other_shape_is_an_error(bias):
    with pytest.raises(RuntimeError, match="size mismatch"):
        load_model_state_(nn.Linear(2, 1, bias=bias), {"weight": WEIGHT})


def test_weight_that_the_model_skips_is_new():
    module = Resizing(1, 1)
    assert load_model_state_(module, {"weight": WEIGHT, "bias": torch.zeros(2), "gain": WEIGHT}) == (["bias"], [], [])
    assert module.weight.item() == 7


@pytest.mark.parametrize(("saved_bias", "new_names"), [(None, ["bias"]), (1.0, ["bias"]), (7.0, [])])
def test_weight_that_the_model_derives_is_new_unless_it_equals_the_saved_one(saved_bias, new_names):
    module = DerivingBias(1, 1)
    weights = {"weight": WEIGHT} | ({"bias": torch.tensor([saved_bias])} if saved_bias else {})
    assert load_model_state_(module, weights) == (new_names, [], [])
    assert module.bias.item() == 7


@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="torch 2.16 has removed TorchScript")
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_scripted_model_loads():
    module = torch.jit.script(nn.Linear(1, 1, bias=False))
    assert load_model_state_(module, {"weight": WEIGHT}) == ([], [], [])
    assert module.weight.item() == 7
