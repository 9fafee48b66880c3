"""The settings of `decent join`: those that the first machine gives to a run, and those that each machine keeps."""

import copy
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from config import Config, load_config, parse_config
from decent.files import reading
from decent.join.run_facts import RunFacts
from decent.run.checkpoint.format import CONFIG
from decent.run.checkpoint.storage import list_checkpoints
from decent.settings.config_file import Table, get_value, parse_overrides, read_toml, set_value_
from decent.settings.schema import Scope

# Each of these applies if the user has not set the key, and if the backend and the topology allow the value.
DEFAULTS = {
    "train.transport": "host",
    "train.shares": "auto",
    "train.comm_dtype": "auto",
    "train.fragments": "auto",
    "train.island_size": "node",
}


def _keys_in(*scopes: Scope) -> tuple[str, ...]:
    return tuple(key for key, facts in Config.key_facts().items() if facts.scope in scopes)


LOCAL_KEYS = _keys_in("node", "inherited")
FIRST_MACHINE_KEYS = _keys_in("first node")  # Other machines ignore these.
PRIVATE_KEYS = _keys_in("node", "first node")  # Other machines get all keys from the first one but these.


def settings_of_first(config_path: str, overrides: list[str]) -> Table:
    """Return the settings of a run. They are read once, so that editing the file cannot change a running run."""
    cfg = load_config(config_path, overrides)
    if isinstance(cfg.train.shares, list):
        raise ValueError(
            f"train.shares = {cfg.train.shares} fits only one number of machines, but they may join and leave: "
            "pass train.shares=auto"
        )

    settings = _explicit_settings(cfg)
    node_size = get_value(settings, "train.topology_node_size")
    if node_size and cfg.train.backend_facts.gossips:
        raise ValueError(
            f"train.topology_node_size = {node_size} needs a fixed number of workers, but machines may join and leave: "
            "pass train.topology_node_size=None"
        )

    if get_value(settings, "train.share_gpus"):
        raise ValueError(
            "train.share_gpus is for a fixed set of machines, but here they may join and leave: "
            "pass train.share_gpus=false"
        )

    run_name = cfg.log.run_name or f"{datetime.now():%Y%m%d-%H%M%S}"
    defaults = DEFAULTS | {"log.run_name": run_name} | _saved_codec(Path(cfg.log_dir) / run_name)

    for key, value in defaults.items():
        if get_value(settings, key) is None:
            candidate = changed(settings, {key: value})
            with suppress(ValueError):
                to_config(candidate)
                settings = candidate
    return settings


def shared_part(settings: Table) -> Table:
    return changed(settings, dict.fromkeys(PRIVATE_KEYS))


def local_settings(config_path: str | None, overrides: list[str]) -> dict[str, object]:
    """Return the local keys that a newcomer has set. Raises a ValueError for a typo, without needing the run."""
    if config_path is None:
        # The values of the run's keys are checked later: here they could conflict with mere defaults.
        run_keys = {*Config().by_key(), *Config().by_current_key()} - set(LOCAL_KEYS)
        are_run_keys = [key in run_keys for key, _ in parse_overrides(overrides)]
        if len(are_run_keys) == len(overrides):  # Otherwise the shell has split an override at its spaces.
            overrides = [text for text, is_run_key in zip(overrides, are_run_keys, strict=True) if not is_run_key]

    settings = _explicit_settings(_load(config_path, overrides, base={}))
    return {key: value for key in LOCAL_KEYS if (value := get_value(settings, key)) is not None}


def require_settings_of_run(shared: Table, config_path: str | None, overrides: list[str], command: str) -> None:
    """Raise a ValueError if a newcomer has set one of the run's keys to another value."""
    cfg = _load(config_path, overrides, base=shared)
    explicit = _explicit_settings(cfg)
    run_values = to_config(shared).by_current_key()

    differences = [
        f"{key} is {value} here, but {run_values[key]} in the run"
        for key, value in cfg.by_current_key().items()
        if key not in LOCAL_KEYS + FIRST_MACHINE_KEYS and get_value(explicit, key) is not None
        if value != run_values[key]
    ]
    if differences:
        raise ValueError(f"{'; '.join(differences[:3])}: to join with the run's settings, run `{command}`")


def settings_of_newcomer(shared: Table, local: Mapping[str, object]) -> Table:
    """Return this machine's settings. Its paths and its device are its own, whatever the first machine has sent."""
    return changed(shared_part(shared), {**local, "log.wandb_log": False})


def settings_of_rehearsal(settings: Table, run: RunFacts, n_workers: int, *, has_gpus: bool, takes_step: bool) -> Table:
    """Return the settings with which a machine alone starts as it would in the run.

    They are for one of its workers. With takes_step they are for all, and evaluate after one step.
    """
    cfg = to_config(settings)
    batch_size = max(1, cfg.train.global_batch_size // (len(run.addresses) + n_workers))
    sizes = {f"{'train' if key == 'context_length' else 'model'}.{key}": size for key, size in run.sizes.items()}
    alone = ["init_from", "checkpoint", "train.island_size", "train.shares", "train.topology", "train.comm_dtype"]
    changes = {**sizes, **dict.fromkeys(alone), "in_memory": False, "log.wandb_log": False}
    if not takes_step:
        return changed(settings, {**changes, "train.global_batch_size": batch_size})

    # The graphs serve any batch size. A GPU's kernels are tuned for the first one, but a CPU would only lose time.
    changes["train.global_batch_size"] = n_workers * (batch_size if has_gpus else min(batch_size, 2))
    changes |= {"log.eval_interval": 1, "log.eval_steps": 1, "log.eval_full": False}
    changes |= {"log.checkpoint_interval": cfg.train.n_steps, "log.keep_interval": None}
    return changed(settings, changes)


def format_overrides(values: Mapping[str, object]) -> list[str]:
    """Return values as they are written on a command line."""
    texts = {key: str(value).lower() if isinstance(value, bool) else value for key, value in values.items()}
    return [shlex.quote(f"{key}={text}") for key, text in texts.items()]


def changed(settings: Table, values: Mapping[str, object]) -> Table:
    """Return a copy of a table with other values for some dotted keys. None removes a key."""
    result = copy.deepcopy(settings)
    for key, value in values.items():
        set_value_(result, key, value)
    return result


def to_config(settings: Table) -> Config:
    return _load(None, [], base=settings)


def _load(config_path: str | None, overrides: Sequence[str], *, base: Table) -> Config:
    """Return the configuration in a file, or else in the table `base`, with overrides."""
    if config_path is not None:
        return load_config(config_path, list(overrides))
    return parse_config(copy.deepcopy(base), list(overrides))


def _explicit_settings(cfg: Config) -> Table:
    """Return the keys that were set. Some keys, such as the model's sizes with init_from, behave differently if not."""
    return cfg.model_dump(mode="json", by_alias=False, exclude_unset=True, exclude_none=True)


def _saved_codec(run_dir: Path) -> dict[str, object]:
    """Return the train.comm_dtype of a run that has already begun, because its checkpoints hold that codec's state."""
    if list_checkpoints(run_dir) and reading.exists(run_dir / CONFIG):
        return {"train.comm_dtype": get_value(read_toml(run_dir / CONFIG), "train.comm_dtype")}
    return {}
