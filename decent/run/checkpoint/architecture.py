"""Check that another program's model is the function that model.py computes, whatever kind of file it comes in.

Loading the weights reveals missing and additional parameters, such as an untied output layer. This module checks what
it cannot reveal: settings without parameters, and buffers that loading leaves out.
"""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

# What model.py computes, in the terms of config.json. These are also the defaults of transformers.
ARCHITECTURE = {
    "model_type": "gpt2",
    "activation_function": "gelu_new",
    "layer_norm_epsilon": 1e-5,
    "scale_attn_by_inverse_layer_idx": False,
    "scale_attn_weights": True,
    "tie_word_embeddings": True,
}

# Other projects' keys for the same settings.
_ACTIVATION_KEYS = ("activation_function", "activation", "hidden_act")
_EPSILON_KEYS = ("layer_norm_epsilon", "layer_norm_eps", "norm_eps")

# The names of GELU's tanh approximation. Plain "gelu" is the exact function.
_TANH_GELUS = ("gelu_new", "gelu_pytorch_tanh", "gelu_python_tanh", "gelu_fast", "gelu_accurate", "gelu_tanh")

_ALLOWED_VALUES = {
    **dict.fromkeys(_ACTIVATION_KEYS, _TANH_GELUS),
    **dict.fromkeys(_EPSILON_KEYS, (ARCHITECTURE["layer_norm_epsilon"],)),
    **{key: (ARCHITECTURE[key],) for key in ("scale_attn_by_inverse_layer_idx", "scale_attn_weights")},
}


def require_gpt2_settings(settings: Mapping[str, Any]) -> None:
    """Raise a ValueError if a model's settings show that model.py would compute other logits."""
    # Outside transformers, model_type can mean anything, such as the size.
    is_from_transformers = "n_positions" in settings or "architectures" in settings
    if is_from_transformers and settings.get("model_type") not in (None, "gpt2"):
        raise ValueError(f"model_type = {settings['model_type']}, but only gpt2 is supported")

    for key, allowed in _ALLOWED_VALUES.items():
        if settings.get(key) not in (None, *allowed):
            advice = "change that setting if you accept the difference, or have changed model.py to match"
            raise ValueError(f"{key} = {settings[key]}, but GPT-2 has {allowed[0]}; {advice}")


def require_gpt2(settings: Mapping[str, Any], weights: Mapping[str, Tensor]) -> None:
    """Raise a ValueError if a model's settings or buffers show that model.py would compute other logits."""
    require_gpt2_settings(settings)
    if settings.get("tie_word_embeddings") is False and "lm_head.weight" not in weights:
        raise ValueError("tie_word_embeddings = False, but it has no lm_head.weight")

    for name, tensor in weights.items():
        is_attention_mask = name.endswith(".attn.bias") and tensor.ndim == 4
        if is_attention_mask and not tensor.bool().equal(tensor.new_ones(tensor.shape).bool().tril()):
            raise ValueError(f"{name} is not a causal mask, but GPT-2 attends to all earlier tokens")

    vocab_size = len(weights.get("wte.weight", ()))
    if vocab_size > 2**16:
        raise ValueError(f"vocab_size = {vocab_size}, but token ids are stored in 16 bits: at most 65536")


def names_activation(settings: Mapping[str, Any]) -> bool:
    """Return whether a model's settings say which activation function it has."""
    return any(settings.get(key) for key in _ACTIVATION_KEYS)
