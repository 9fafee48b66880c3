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


@pytest.mark.parametrize("kind", [nn.Linear, Renaming, NeedingStrict, CopyingByHand, Lenient])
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
