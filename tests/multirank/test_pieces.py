"""Pieces into which torch.compile cuts a model under DDP."""

import torch
from torch._dynamo import lookup_backend

from config import ModelConfig
from decent import AllReduceDP
from decent.replica import flatten_parameters
from model import GPT
from tests.multirank.workers import in_workers


@in_workers(1)
def test_compiler_makes_five_pieces_inside_a_node():
    """The model has four layers of GPT-2, whose parameters are views of one buffer, as in islands."""
    pieces, module = [], GPT(ModelConfig(n_layers=4, n_heads=1, n_embd=160, vocab_size=9), 4)
    flatten_parameters(module)  # 5 MB: more than DDP sends at a time

    def backend(graph, inputs):
        pieces.append(graph)
        return lookup_backend("aot_eager")(graph, inputs)

    module.compile(backend=backend)
    tokens = torch.zeros(1, 4, dtype=torch.long)
    AllReduceDP(module, torch.device("cpu"))(tokens, tokens)[1].backward()
    assert len(pieces) == 5
