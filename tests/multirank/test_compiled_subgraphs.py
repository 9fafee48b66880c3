"""The subgraphs into which torch.compile splits a model under DDP."""

import torch
from torch._dynamo import lookup_backend

from config import ModelConfig
from decent import AllReduceDP
from decent.replica.flat import flatten_parameters
from model import GPT
from tests.multirank.workers import in_workers


@in_workers(1)
def test_model_is_split_into_five_subgraphs_within_a_node():
    """The model has four layers of GPT-2, whose parameters are views of one buffer, as in islands."""
    subgraphs = []
    module = GPT(ModelConfig(n_layers=4, n_heads=1, n_embd=160, vocab_size=9), 4)
    flatten_parameters(module)  # 5 MB, which is more than one DDP bucket

    def backend(graph, inputs):
        subgraphs.append(graph)
        return lookup_backend("aot_eager")(graph, inputs)

    module.compile(backend=backend)
    tokens = torch.zeros(1, 4, dtype=torch.long)
    AllReduceDP(module, torch.device("cpu"))(tokens, tokens)[1].backward()
    assert len(subgraphs) == 5
