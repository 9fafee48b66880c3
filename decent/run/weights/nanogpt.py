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

from decent.models.facts import GPT2Architecture
from decent.models.positions import join_positions
from decent.run.weights.architecture import require_usable_weights

_WEIGHTS_KEYS = ("model", "model_state_dict", "state_dict")
_SETTINGS_KEYS = ("model_args", "config", "model_config", "args")
_HEADS_KEYS = ("n_head", "n_heads", "num_heads")

_GPT2_HEAD_SIZE = 64


def read_checkpoint(saved: dict[str, Any], directory: Path) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the sizes and the weights in the contents of a checkpoint file, which lies in `directory`."""
    state = next((saved[key] for key in _WEIGHTS_KEYS if isinstance(saved.get(key), dict)), saved)
    weights = normalize_names(state)
    for name in ("wte.weight", "wpe.weight", "h.0.attn.c_attn.weight"):
        if name not in weights:
            raise ValueError(f"it has no parameter {name}; the weights must have the names that nanoGPT gives them")

    vocab_size, n_embd = weights["wte.weight"].shape
    settings = find_settings(saved, directory, n_embd)
    GPT2Architecture.require_settings(settings)
    require_usable_weights(settings, weights)

    sizes = {
        "n_layers": sum(name.endswith("c_attn.weight") for name in weights),
        "n_heads": _find_n_heads(settings, directory, n_embd),
        "n_embd": n_embd,
        "vocab_size": vocab_size,
        "context_length": len(weights["wpe.weight"]),
        "bias": "ln_f.bias" in weights,
    }
    return sizes, weights


def normalize_names(state: dict[str, Any]) -> dict[str, Tensor]:
    """Return the tensors under model.py's names, without what torch.compile and data-parallel wrappers have added."""
    tensors = {str(name).replace("_orig_mod.", ""): value for name, value in state.items() if isinstance(value, Tensor)}

    embedding_name = next((name for name in tensors if name.endswith("wpe.weight")), "")
    wrappers = embedding_name.removesuffix("wpe.weight").removesuffix("transformer.")  # For example, "module.".
    weights = {name.removeprefix(wrappers).removeprefix("transformer."): tensor for name, tensor in tensors.items()}

    if "lm_head.weight" in weights:  # safetensors stores only one name of a tied pair.
        weights.setdefault("wte.weight", weights["lm_head.weight"])
    return join_positions(weights)


def find_settings(saved: dict[str, Any], directory: Path, n_embd: int) -> dict[str, Any]:
    """Return the settings of a checkpoint's model. Files beside it count only if it lacks the number of heads."""
    settings: dict[str, Any] = {}

    def merge(table: object) -> None:
        if isinstance(table, dict) and table.get("n_embd", n_embd) == n_embd:  # Otherwise, it is another model's.
            settings.update({key: value for key, value in table.items() if key not in settings})

    for key in _SETTINGS_KEYS:
        merge(saved.get(key))
    if settings.keys().isdisjoint(_HEADS_KEYS):
        for table in _read_settings_files(directory):
            merge(table)
    return settings


def _find_n_heads(settings: dict[str, Any], directory: Path, n_embd: int) -> int:
    for key, n_heads in settings.items():
        if key in _HEADS_KEYS:
            if type(n_heads) is not int or n_heads < 1 or n_embd % n_heads:
                raise ValueError(f"{key} = {n_heads!r} must be an integer that divides n_embd = {n_embd}")
            return n_heads

    # A wrong guess would load without an error, and predict nonsense.
    example = json.dumps({"n_head": max(1, n_embd // _GPT2_HEAD_SIZE)})
    raise ValueError(
        "it does not record the number of attention heads; copy the config.dump.toml of its run beside it, "
        f"or write the number into {directory / 'config.json'}, as in {example}"
    )


def _read_settings_files(directory: Path) -> Iterator[object]:
    """Yield the tables in a directory that may describe its model, the most reliable first."""
    for name, parse in (("config.dump.toml", tomllib.loads), ("config.json", json.loads)):
        path = directory / name
        if path.exists():
            try:
                table = dict(parse(path.read_text(encoding="utf-8-sig")))
            except (ValueError, TypeError) as error:
                raise ValueError(f"{path} is invalid: {error}") from None
            yield table.get("model")
            yield table
