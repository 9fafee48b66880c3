"""A state is refused if, and only if, it would not come back from a checkpoint."""

import re
from collections import OrderedDict, defaultdict, deque
from enum import Enum
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

from decent.run.checkpoint.loadable import require_loadable
from decent.run.checkpoint.storage import load_data, map_tensors
from decent.transport.host_memory import start_download


class Norm(Enum):
    SIGN = 1


class Moments(NamedTuple):
    first: torch.Tensor
    second: torch.Tensor


class Tagged(torch.Tensor):
    pass


def save_and_load(state, path):
    torch.save(map_tensors(start_download, state), path)
    return load_data(path)


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (Norm.SIGN, "Norm"),
        ({Norm.SIGN: 1}, "Norm"),
        (OrderedDict(norms={Norm.SIGN}), "Norm"),
        (deque([torch.ones(1)]), "collections.deque"),
        (defaultdict(int), "collections.defaultdict"),
        (Moments(torch.ones(1), torch.ones(1)), "Moments"),
        (np.ones(2), "numpy.ndarray"),
        (np.str_("a"), "numpy.str_"),
        (lambda: 0, "function"),
        (torch.ones(1).as_subclass(Tagged), "Tagged"),
        (torch.eye(2).to_sparse(), "torch.Tensor"),
    ],
)
def test_value_that_cannot_be_saved_and_loaded_is_named(tmp_path, value, name):
    state = {"state": {3: {"m": torch.ones(2), "x": value}}}
    with pytest.raises(ValueError, match=re.escape("['state'][3]['x']") + f".*{name}: "):
        require_loadable("optimizer", state)
    with pytest.raises(Exception):  # noqa: B017, PT011
        save_and_load(state, tmp_path / "file")


@pytest.mark.parametrize(
    "value",
    [
        [np.float32(1), np.int64(2), np.bool_(True), 1j, b"bytes", {1, 2}, None],
        [torch.bfloat16, torch.Size([2]), torch.device("cpu")],
        defaultdict(dict, {0: {"m": torch.ones(1)}}),
        nn.Parameter(torch.ones(1), requires_grad=False),
    ],
)
def test_value_that_comes_back_is_accepted(tmp_path, value):
    require_loadable("optimizer", {"x": value})
    assert save_and_load({"x": value}, tmp_path / "file") == {"x": value}


def test_class_that_the_program_has_allowed_is_accepted():
    with torch.serialization.safe_globals([Norm, Tagged]):
        require_loadable("optimizer", {"norm": Norm.SIGN, "m": torch.ones(1).as_subclass(Tagged)})


@pytest.mark.extended
def test_8_bit_state_of_torchao_is_refused_because_it_would_come_back_plain(tmp_path):
    from torchao.optim.subclass_8bit import OptimState8bit

    state = {"exp_avg": OptimState8bit.zeros((256,), dtype=torch.float32)}
    assert type(save_and_load(state, tmp_path / "file")["exp_avg"]) is torch.Tensor
    with pytest.raises(ValueError, match="OptimState8bit"):
        require_loadable("optimizer", state)

    require_loadable("model", state, is_of_module=True)  # A module copies the values into a tensor of that class.


@pytest.mark.extended
def test_frozen_weights_of_bitsandbytes_are_accepted():
    import bitsandbytes as bnb

    layers = [bnb.nn.Linear4bit(32, 32, quant_type="nf4"), bnb.nn.Linear8bitLt(32, 32, has_fp16_weights=False)]
    require_loadable("model", nn.Sequential(*layers).to("cpu").state_dict(), is_of_module=True)
