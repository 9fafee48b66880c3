"""flops_per_token() counts the weights of matrix products, also in a model that a user has changed."""

import pytest
import torch
from torch import nn

from config import ModelConfig
from decent.models.factory import build_model

WIDTH = 8
VOCAB_SIZE = 4 * WIDTH  # GPT-2's MLP then has a weight of the embedding's shape.


def tied_head(model):
    head = nn.Linear(WIDTH, VOCAB_SIZE, bias=False)
    head.weight = model.wte.weight
    return head


FREE_ADDITIONS = {
    "untied head": lambda _: nn.Linear(WIDTH, VOCAB_SIZE, bias=False),
    "head as a parameter": lambda _: nn.Parameter(torch.zeros(VOCAB_SIZE, WIDTH)),
    "tied head": tied_head,
    "value embeddings": lambda _: nn.ModuleList(nn.Embedding(VOCAB_SIZE, WIDTH) for _ in range(3)),
    "bag of n-grams": lambda _: nn.EmbeddingBag(1000, WIDTH),
}


@pytest.fixture(params=["gpt2", "llama"])
def model(request):
    cfg = ModelConfig(architecture=request.param, n_layers=2, n_heads=2, n_embd=WIDTH, vocab_size=VOCAB_SIZE)
    return build_model(cfg, 16)


def test_shipped_models_count_all_but_the_position_embedding(model):
    assert model.flops_per_token() == 6 * model.num_params() + 12 * 2 * WIDTH * 16


@pytest.mark.parametrize("addition", FREE_ADDITIONS)
def test_lookup_tables_and_an_own_output_layer_add_no_flops(model, addition):
    flops = model.flops_per_token()
    model.addition = FREE_ADDITIONS[addition](model)
    assert model.flops_per_token() == flops


def test_another_matrix_product_counts(model):
    flops = model.flops_per_token()
    model.projection = nn.Linear(WIDTH, WIDTH, bias=False)
    assert model.flops_per_token() == flops + 6 * WIDTH**2
