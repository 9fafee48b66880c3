"""Read the checkpoints of nanoGPT and of the projects that descend from it, which share its parameter names.

The shapes of the weights give every size but the number of heads, which each project keeps elsewhere:

    nanoGPT, ckpt.pt                        in the checkpoint, under "model_args"
    build-nanogpt, model_19072.pt           in the checkpoint, under "config"
    the paper's scripts, best_model.pth     in config.dump.toml beside it
    a bare state dict                       nowhere, so the user writes it into a config.json beside it
"""

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from torch import Tensor

_WEIGHTS_KEYS = ("model", "model_state_dict", "state_dict")
_SETTINGS_KEYS = ("model_args", "config", "model_config", "args")
_HEADS_KEYS = ("n_head", "n_heads", "num_heads")

_GPT2_HEAD_SIZE = 64


def read_checkpoint(saved: dict[str, Any], directory: Path) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the sizes and the weights in the contents of a checkpoint file, which lies in `directory`."""
    state = next((saved[key] for key in _WEIGHTS_KEYS if isinstance(saved.get(key), dict)), saved)
    weights = _without_prefixes(state)
    if "lm_head.weight" in weights:  # safetensors stores only one name of a tied pair.
        weights.setdefault("wte.weight", weights["lm_head.weight"])
    for name in ("wte.weight", "wpe.weight", "h.0.attn.c_attn.weight"):
        if name not in weights:
            raise ValueError(f"it has no parameter {name}; the weights must have the names that nanoGPT gives them")

    # Loading would drop an output layer of its own, and leave a model that predicts nonsense.
    embedding = weights["wte.weight"]
    output_layer = weights.pop("lm_head.weight", embedding)
    if output_layer.shape != embedding.shape or not output_layer.allclose(embedding, rtol=0, atol=0, equal_nan=True):
        raise ValueError("lm_head.weight differs from wte.weight, but GPT-2 ties its output layer to the embedding")

    vocab_size, n_embd = embedding.shape
    sizes = {
        "n_layers": sum(name.endswith("c_attn.weight") for name in weights),
        "n_heads": _find_n_heads(saved, directory, n_embd),
        "n_embd": n_embd,
        "vocab_size": vocab_size,
        "context_length": len(weights["wpe.weight"]),
        "bias": "ln_f.bias" in weights,
    }
    return sizes, weights


def _without_prefixes(state: dict[str, Any]) -> dict[str, Tensor]:
    """Return the tensors under model.py's names, without what torch.compile and data-parallel wrappers have added."""
    tensors = {str(name).replace("_orig_mod.", ""): value for name, value in state.items() if isinstance(value, Tensor)}

    embedding_name = next((name for name in tensors if name.endswith("wpe.weight")), "")
    wrappers = embedding_name.removesuffix("wpe.weight").removesuffix("transformer.")  # For example, "module.".
    return {name.removeprefix(wrappers).removeprefix("transformer."): tensor for name, tensor in tensors.items()}


def _find_n_heads(saved: dict[str, Any], directory: Path, n_embd: int) -> int:
    for settings in _list_settings(saved, directory):
        is_of_this_model = isinstance(settings, dict) and settings.get("n_embd", n_embd) == n_embd
        heads_keys = [key for key in _HEADS_KEYS if key in settings] if is_of_this_model else []
        if not heads_keys:
            continue

        n_heads = settings[heads_keys[0]]
        if type(n_heads) is not int or n_heads < 1 or n_embd % n_heads:
            raise ValueError(f"{heads_keys[0]} = {n_heads!r} must be an integer that divides n_embd = {n_embd}")
        return n_heads

    # A wrong guess would load without an error, and predict nonsense.
    example = json.dumps({"n_head": max(1, n_embd // _GPT2_HEAD_SIZE)})
    raise ValueError(
        "it does not record the number of attention heads; copy the config.dump.toml of its run beside it, "
        f"or write the number into {directory / 'config.json'}, as in {example}"
    )


def _list_settings(saved: dict[str, Any], directory: Path) -> Iterator[Any]:
    """Yield the tables that may hold the number of heads, the most reliable first."""
    yield from (saved.get(key) for key in _SETTINGS_KEYS)

    for name, parse in (("config.dump.toml", tomllib.loads), ("config.json", json.loads)):
        path = directory / name
        if path.exists():
            try:
                table = dict(parse(path.read_text(encoding="utf-8-sig")))
            except (ValueError, TypeError) as error:
                raise ValueError(f"{path} is invalid: {error}") from None
            yield table.get("model")
            yield table
