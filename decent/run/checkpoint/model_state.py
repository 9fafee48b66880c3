"""Loading saved weights through a model's load_state_dict(), which its author may have replaced.

Such a method may rename keys, tolerate missing ones, lack the argument `strict`, and return anything.
"""

import inspect
from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import nn


class Differences(NamedTuple):
    missing: list[str]  # The model would save these, and they keep their initial values.
    ignored: list[str]  # The model lacks these, and its own method does not mind.
    refused: list[str]  # The model lacks these, so it has not been loaded.


def load_model_state_(module: nn.Module, weights: Mapping[str, Any]) -> Differences:
    """Load weights, and return how their names differ from the model's. Raise a RuntimeError for other misfits."""
    current = module.state_dict()
    missing = [name for name in current if name not in weights]
    unexpected = [name for name in weights if name not in current]

    def note_keys(_module: nn.Module, keys: Any) -> None:
        """Prefer torch's findings, which follow any renaming."""
        missing[:] = [name for name in keys.missing_keys if name in current and name not in weights]
        unexpected[:] = [name for name in keys.unexpected_keys if name not in current]

    try:
        with module.register_load_state_dict_post_hook(note_keys):
            _load_(module, weights)
    except (RuntimeError, KeyError):
        if unexpected:
            return Differences(missing, ignored=[], refused=unexpected)
        if not missing:
            raise
        _load_(module, {**weights, **{name: current[name] for name in missing}})
    return Differences(missing, ignored=unexpected, refused=[])


def _load_(module: nn.Module, weights: Mapping[str, Any]) -> None:
    strict = inspect.signature(module.load_state_dict).parameters.get("strict")
    needs_strict = strict is not None and strict.default is strict.empty
    options = {"strict": True} if needs_strict else {}
    module.load_state_dict(dict(weights), **options)  # The method may remove keys from its argument.
