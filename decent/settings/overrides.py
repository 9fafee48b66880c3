"""Which keys of a file an override makes obsolete, as train.optim.name=muon does with train.optim.accum_steps."""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from decent.settings.config_file import Table, get_value, set_value_


class Method(Protocol):
    """config.BackendFacts."""

    @property
    def keys(self) -> tuple[str, ...]: ...

    @property
    def gossips(self) -> bool: ...

    @property
    def streams(self) -> bool: ...


class OverrideRules(NamedTuple):
    """What the rules need to know about a schema. All keys are dotted, unless they are said to be of one table.

    Attributes:
        defaults: the value of every key.
        keys_by_name: for each key that names a choice, the keys of its table that apply to only one value of it.
        gossip_keys: the keys that only backends that gossip use.
        defaults_by_streaming: the defaults of the keys of [train] that depend on train.streaming, by its value.
        find_method: returns the method for values of train.backend and train.streaming, or None for an unknown one.
    """

    defaults: Mapping[str, object]
    keys_by_name: Mapping[str, Mapping[str, tuple[str, ...]]]
    gossip_keys: Collection[str]
    defaults_by_streaming: Mapping[str, Mapping[bool, object]]
    find_method: Callable[[str, object], Method | None]

    def choice(self, table: Table, name: str) -> str:
        """Return a string value of a table that is not validated yet, or the key's default if there is none."""
        value = get_value(table, name)
        return value if isinstance(value, str) else str(self.defaults[name])

    def drop_obsolete_keys_(self, table: Table, changes: Mapping[str, object]) -> None:
        """Remove the keys of a file's table that no longer apply after these overrides."""
        self._drop_keys_of_replaced_backend_(table, changes)
        self._drop_keys_of_replaced_names_(table, changes)

    def _drop_keys_of_replaced_names_(self, table: Table, changes: Mapping[str, object]) -> None:
        """If overrides replace the file's architecture, optimizer or schedule, remove the keys of the old one."""
        for name_key, keys_by_name in self.keys_by_name.items():
            table_name = name_key.rpartition(".")[0]
            if name_key not in changes:
                continue

            old_name = self.choice(table, name_key)
            new_name = changes[name_key] or self.defaults[name_key]  # None restores the default.
            if new_name != old_name:
                for name in keys_by_name.get(old_name, ()):
                    set_value_(table, f"{table_name}.{name}", None)

    def _drop_keys_of_replaced_backend_(self, table: Table, changes: Mapping[str, object]) -> None:
        """If overrides replace the file's backend or its streaming, remove the keys that no longer apply."""
        old = self._method_of(table)
        for name in changes.keys() & {"train.backend", "train.streaming"}:
            set_value_(table, name, changes[name])
        new = self._method_of(table)

        if not (old and new):  # A name is unknown, which validation reports.
            return

        for name in set(old.keys) - set(new.keys):
            set_value_(table, f"train.{name}", None)
        if old.gossips and not new.gossips:
            for name in self.gossip_keys:
                set_value_(table, name, None)

        # A run's config.toml spells out the old method's defaults, which must not override the new one's.
        for name, defaults in self.defaults_by_streaming.items():
            if old.streams != new.streams and get_value(table, f"train.{name}") == defaults[old.streams]:
                set_value_(table, f"train.{name}", None)

    def _method_of(self, table: Table) -> Method | None:
        return self.find_method(self.choice(table, "train.backend"), get_value(table, "train.streaming"))
