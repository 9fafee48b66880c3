"""Completing the configuration of an edited copy of an earlier config.py, so that other code may read any key."""

import sys
from functools import reduce
from typing import TypeVar

from pydantic import BaseModel

AnyConfig = TypeVar("AnyConfig", bound=BaseModel)

# The keys that were added after version 0.3, each with its default.
ADDED_KEYS: dict[str, object] = {
    "model.architecture": "gpt2",
    "model.mlp_width": None,
    "model.n_kv_heads": None,
    "model.n_positions": None,
    "model.norm_eps": 1e-5,
    "model.rope_theta": 10_000.0,
    "train.outer_exempt_small": True,
    "train.patience": None,
    "train.share_gpus": False,
    "train.step_scale": 1.0,
    "train.topology_node_size": None,
}


def complete(cfg: AnyConfig) -> AnyConfig:
    """Return the configuration, whose tables now have an attribute for each key of today's config.py.

    A missing key becomes a constant of the table's class. So copies have it too, and it can be neither set nor stored.
    Raises a ValueError if the copy of config.py is too old for that.
    """
    if not hasattr(cfg, "key_facts"):
        path = getattr(sys.modules[type(cfg).__module__], "__file__", "config.py")
        raise ValueError(
            f"{path} is from version 0.2, and lacks keys that this version needs: "
            "replace it with this version's config.py, and add your own keys to that again"
        )

    for dotted_name, default in ADDED_KEYS.items():
        *table_names, name = dotted_name.split(".")
        table = reduce(getattr, table_names, cfg)
        if not hasattr(table, name):
            setattr(type(table), name, default)
    return cfg
