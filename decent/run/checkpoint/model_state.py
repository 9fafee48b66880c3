"""Loading saved weights through a model's load_state_dict(), which its author may have replaced.

Such a method may rename keys, tolerate missing ones, lack the argument `strict`, and return anything.
"""

import inspect
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor, nn


class Differences(NamedTuple):
    missing: list[str]  # The model would save these, and they keep their initial values.
    ignored: list[str]  # The model lacks these, and its own method does not mind.
    refused: list[str]  # The model lacks these, so it has not been loaded.


def load_model_state_(module: nn.Module, weights: Mapping[str, Any]) -> Differences:
    """Load weights, and return how their names differ from the model's. Raise a RuntimeError for other misfits."""
    with suppress(Exception):  # The method may not work as torch's does. The second attempt raises any real error.
        missing, unexpected = module.load_state_dict(dict(weights), strict=False)
        if not unexpected:
            return Differences(_select_new(missing, module.state_dict(), weights), ignored=[], refused=[])

    return _load_with_own_strictness_(module, weights)


def _select_new(missing: Iterable[str], loaded: Mapping[str, Any], weights: Mapping[str, Any]) -> list[str]:
    """Return the names without those that the model does not save, or has derived again, as for a tied head."""
    return [name for name in missing if name in loaded and not _are_equal(loaded[name], weights.get(name))]


def _are_equal(loaded: object, saved: object) -> bool:
    return isinstance(loaded, Tensor) and isinstance(saved, Tensor) and loaded.equal(saved.to(loaded))


def _load_with_own_strictness_(module: nn.Module, weights: Mapping[str, Any]) -> Differences:
    """Let the method decide whether the model may lack a saved weight, and watch what it passes on to torch."""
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
