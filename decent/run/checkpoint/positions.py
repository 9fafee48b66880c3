"""The position embeddings of a model that is fine-tuned on shorter sequences than it supports.

A run and its files hold the first train.context_length of them in wpe.weight, and the rest in a frozen parameter.
Reading the model joins the two, so that wpe.weight has all model.n_positions.
"""

import torch
from torch import Tensor

UNUSED_POSITIONS = "unused_wpe"  # a parameter of model.GPT


def join_positions(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the weights with all position embeddings in wpe.weight."""
    if UNUSED_POSITIONS not in weights:
        return weights

    joined = dict(weights)
    joined["wpe.weight"] = torch.cat([joined["wpe.weight"], joined.pop(UNUSED_POSITIONS)])
    return joined
