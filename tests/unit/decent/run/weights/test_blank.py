"""Building a model for a checkpoint to fill in."""

import pytest
import torch
from torch import nn

from config import ModelConfig
from decent.models.factory import build_model
from decent.run.weights.blank import build_blank


@pytest.mark.parametrize("keys", [{}, {"bias": True}, {"architecture": "llama"}])
def test_shipped_models_draw_nothing_and_compute_the_same_once_loaded(keys):
    cfg = ModelConfig(n_layers=1, n_heads=2, n_embd=16, vocab_size=32, **keys)
    saved = build_model(cfg, 8)
    rng_state = torch.get_rng_state()
    blank = build_blank(lambda: build_model(cfg, 8))
    assert torch.equal(torch.get_rng_state(), rng_state)

    blank.load_state_dict(saved.state_dict())
    tokens = torch.arange(8).view(1, 8)
    assert torch.equal(blank(tokens)[0], saved(tokens)[0])


@pytest.mark.parametrize(
    "derive",
    [
        lambda weight: torch.randn(3),
        lambda weight: nn.init.normal_(torch.empty(3)),
        lambda weight: weight.data.clone(),
        lambda weight: torch.tensor(weight.tolist()),
    ],
)
def test_values_that_no_checkpoint_holds_need_a_usual_build(derive):
    def build():
        return derive(nn.Linear(3, 3).weight)

    torch.manual_seed(0)
    expected = build()
    torch.manual_seed(0)
    assert build_blank(build) is None
    assert torch.equal(build(), expected)
