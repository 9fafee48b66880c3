"""The logits that transformers computes from an exported Llama, implemented without it and without llama.py."""

import torch
import torch.nn.functional as F
from torch import Tensor

from decent.models.facts import Settings
from decent.models.weights import Weights


def llama_logits(weights: Weights, ids: Tensor, settings: Settings) -> Tensor:
    """Return the logits (T, V) that transformers' LlamaForCausalLM computes for token ids (T,)."""
    T = len(ids)
    D = settings["head_dim"]
    frequencies = 1 / settings["rope_theta"] ** (torch.arange(0, D, 2) / D)
    angles = torch.outer(torch.arange(T).float(), frequencies)
    unit_numbers = torch.complex(angles.cos(), angles.sin())  # (T, D/2)

    def rms_norm(name: str, x: Tensor) -> Tensor:
        mean_square = x.square().mean(dim=-1, keepdim=True)
        return weights[f"model.{name}.weight"] * x / (mean_square + settings["rms_norm_eps"]).sqrt()

    def linear(name: str, x: Tensor) -> Tensor:
        return x @ weights[f"model.{name}.weight"].T

    def heads(name: str, x: Tensor) -> Tensor:
        return linear(name, x).view(1, T, -1, D).transpose(1, 2)  # (1, heads, T, D)

    def rotate(x: Tensor) -> Tensor:
        rotated = torch.complex(*x.chunk(2, dim=-1)) * unit_numbers
        return torch.cat([rotated.real, rotated.imag], dim=-1)

    embedding = weights["model.embed_tokens.weight"]
    x = embedding[ids]  # (T, C)

    for i in range(settings["num_hidden_layers"]):
        normed = rms_norm(f"layers.{i}.input_layernorm", x)
        q, k, v = (heads(f"layers.{i}.self_attn.{name}_proj", normed) for name in "qkv")
        attended = F.scaled_dot_product_attention(rotate(q), rotate(k), v, is_causal=True, enable_gqa=True)
        x = x + linear(f"layers.{i}.self_attn.o_proj", attended[0].transpose(0, 1).flatten(1))

        normed = rms_norm(f"layers.{i}.post_attention_layernorm", x)
        gate = F.silu(linear(f"layers.{i}.mlp.gate_proj", normed))
        x = x + linear(f"layers.{i}.mlp.down_proj", gate * linear(f"layers.{i}.mlp.up_proj", normed))

    return rms_norm("norm", x) @ embedding.T
