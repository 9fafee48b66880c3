"""Which keys of a file an override makes obsolete, as train.optim.name=muon does with train.optim.accum_steps."""

from collections.abc import Mapping

from decent.settings.config_file import Table, get_value, set_value_
from decent.settings.schema import Section


def drop_obsolete_keys_(table: Table, changes: Mapping[str, object], schema: type[Section], prefix: str = "") -> None:
    """Remove from a file's table what belongs to the choices that overrides replace.

    Args:
        changes: The overrides, by their dotted keys.
        schema: The class of the table at `prefix`, such as "train.". Its nested tables are included.
    """
    if schema.CHOSEN_BY:
        before = {name: get_value(table, prefix + name) for name in schema.CHOSEN_BY}
        after = {name: changes.get(prefix + name, value) for name, value in before.items()}
        values = {name: get_value(table, prefix + name) for name in schema.model_fields}
        for name in _list_obsolete_keys(schema, values, before=before, after=after):
            set_value_(table, prefix + name, None)

    for name, field in schema.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            drop_obsolete_keys_(table, changes, field.annotation, f"{prefix}{name}.")


def _list_obsolete_keys(schema: type[Section], values: Table, *, before: Table, after: Table) -> list[str]:
    """Return the keys to remove from `values` if those in schema.CHOSEN_BY change from `before` to `after`."""
    old_choice = schema.find_choice(before)
    new_choice = schema.find_choice(after)
    if old_choice is None or new_choice is None or old_choice == new_choice:
        return []

    old_keys = schema.keys_used_by(old_choice)
    new_keys = schema.keys_used_by(new_choice)
    obsolete = [name for name in old_keys if name not in new_keys]

    # A run's config.toml spells out the old choice's defaults, which must not override the new one's.
    defaults = vars(schema())
    for name in new_keys:
        old_default = schema.default_of(name, defaults | before)
        new_default = schema.default_of(name, defaults | after)
        if old_default != new_default and values[name] == old_default:
            obsolete.append(name)
    return [name for name in obsolete if values[name] is not None]
