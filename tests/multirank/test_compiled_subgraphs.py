"""The subgraphs into which torch.compile splits a model under DDP."""

from functools import partial

import pytest
import torch
from torch._dynamo import lookup_backend

from config import ModelConfig
from decent import AllReduceDP
from decent.replica.flat import flatten_parameters
from model import GPT
from tests.multirank.workers import run_workers

pytestmark = pytest.mark.extended


def count_subgraphs(*, is_flat):
    """Return their number for four layers of GPT-2, whose embedding is the largest parameter by far."""
    subgraphs = []
    module = GPT(ModelConfig(n_layers=4, n_heads=1, n_embd=160, vocab_size=4000), 4)  # The layers have 5 MB.
    if is_flat:
        flatten_parameters(list(module.parameters()))

    def backend(graph, inputs):
        subgraphs.append(graph)
        return lookup_backend("aot_eager")(graph, inputs)

    module.compile(backend=backend)
    tokens = torch.zeros(1, 4, dtype=torch.long)
    AllReduceDP(module, torch.device("cpu"))(tokens, tokens)[1].backward()
    return len(subgraphs)


@pytest.mark.parametrize("is_flat", [False, True], ids=["plain DDP", "island"])
def test_model_is_split_into_five_subgraphs_within_a_node(launcher, is_flat):
    assert run_workers(launcher, 2, partial(count_subgraphs, is_flat=is_flat)) == [5, 5]


def test_single_worker_splits_off_only_the_output_layer(launcher):
    assert run_workers(launcher, 1, partial(count_subgraphs, is_flat=False)) == [2]
