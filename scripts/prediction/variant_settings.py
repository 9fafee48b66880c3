"""The overrides that select one of `predict`'s variants. They depend on what the user's file sets."""

from collections.abc import Callable

from config import BACKENDS, Config, TrainConfig

BACKEND_KEYS = [key for key in TrainConfig.model_fields if any(key in facts.keys for facts in BACKENDS.values())]

# The last two do not select a method, but they rule out islands.
_KEYS = ["backend", "topology", "comm_dtype", *BACKEND_KEYS, "share_gpus", "topology_node_size"]


def complete_settings(settings: list[str], variant: Config, load: Callable[[list[str]], Config]) -> list[str]:
    """Return settings of [train], such as "topology=ring", behind any others that it takes to select the variant.

    Args:
        load: returns the user's configuration with further overrides.
    """

    def select_variant(others: list[str]) -> bool:
        try:
            cfg = load([f"train.{setting}" for setting in others + settings])
        except ValueError:
            return False
        return _describe_method(cfg) == _describe_method(variant)

    given_keys = {setting.partition("=")[0] for setting in settings}
    candidates = [_format(key, getattr(variant.train, key)) for key in _KEYS if key not in given_keys]

    needed = candidates
    for candidate in reversed(candidates):
        without_it = [setting for setting in needed if setting != candidate]
        if select_variant(without_it):
            needed = without_it
    return needed + settings


def _describe_method(cfg: Config) -> dict[str, object]:
    """Return the values that decide how a run communicates."""
    train = cfg.train
    facts = train.backend_facts

    values = {key: getattr(train, key) for key in ("backend", *facts.keys)}
    if facts.gossips:
        values["topology"] = train.topology
    if not facts.streams:
        values["comm_dtype"] = train.backend_comm_dtype
    return values


def _format(key: str, value: object) -> str:
    return f"{key}={str(value).lower() if isinstance(value, bool) else value}"
