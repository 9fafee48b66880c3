"""Print docs/configuration.md, the reference of every key in config.py.

Run this after changing a key: python -m decent print_configuration >docs/configuration.md
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from config import BACKENDS, Config, Section, TrainConfig
from scripts.common.command_line import make_parser

HEAD = """# Configuration

A run is configured by a TOML file, followed by any number of `key=value` overrides:

    python -m decent train config/quickstart.toml train.n_steps=100 train.lr_schedule.lr=1e-3

The configuration is validated before training starts. Unknown keys, invalid values and conflicting keys are reported
together, in one line. [The method](method.md) explains the concepts behind the `[train]` keys.

## Command-line overrides

| To | Write |
|---|---|
| Set a key in a table | `train.optim.name=muon` (strings need no quotes) |
| Set a list | `train.shares=3,1` or `"train.shares=[3, 1]"` |
| Set several keys of a table | `"train.lr_schedule={lr=1e-3, warmup_steps=50}"` (its other keys are kept) |
| Restore a key's default | `train.micro_batch_size=None` (in a file, omit the key) |
| Switch the backend | `train.backend=diloco` (keys specific to the file's backend are dropped) |
| Switch the optimizer or schedule | `train.lr_schedule.name=cosine` (keys specific to the old one are dropped) |
| Switch to streaming DiLoCo | `train.backend=diloco train.streaming=true train.comm_dtype=auto` |

Streaming keeps the file's `fragments` and `island_size`.

**Switching the optimizer also changes `betas`** if the file has the old optimizer's defaults. So
`train.optim.name=adamw` turns the `[0.9, 0.98]` of `decent-gpt2-small.toml` into `[0.9, 0.95]`. To keep them, add
`train.optim.betas=0.9,0.98`.

In `log_dir`, `data_dir`, `checkpoint` and `init_from`, a leading `~` is expanded. An environment variable such as
`$SCRATCH` is an error unless the shell expands it first.

The tables below are generated from `config.py` by `python -m decent print_configuration`."""

BOUND_SIGNS = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
LARGE_BOUNDS = {10**18: "10^18", 2**63: "2^63"}


def tables(section: Section, name: str = "") -> Iterator[str]:
    """Yield the Markdown lines for the keys of a TOML table, and then for the tables nested in it."""
    heading = f"`[{name}]`" if name else "Top-level keys"
    rows_by_heading: dict[str, list[str]] = {heading: []}
    nested: dict[str, Section] = {}

    for key, schema in type(section).model_json_schema(by_alias=False)["properties"].items():
        default = getattr(section, key)
        if isinstance(default, Section):
            nested[key] = default
            continue
        shown_default = "unset" if default is None else f"`{json.dumps(default)}`"
        row = f"| `{key}` | {values(schema)} | {shown_default} | {schema['description']} |"
        note = _backend_note(key) if isinstance(section, TrainConfig) else ""
        rows_by_heading.setdefault(heading + note, []).append(row)

    for title, rows in rows_by_heading.items():
        yield from ["", f"## {title}", "", "| Key | Values | Default | Description |", "|---|---|---|---|", *rows]
    for key, table in nested.items():
        yield from tables(table, f"{name}.{key}" if name else key)


def _backend_note(key: str) -> str:
    """Return the suffix of the heading for a key of [train] that only some backends use, or else an empty string."""
    users = [name for name in BACKENDS if key in TrainConfig.keys_used_by(name)]
    if not users or key in TrainConfig.CHOSEN_BY:
        return ""

    conditions = [f'`backend = "{name}"`' for name in users if name != "streaming"]
    if "streaming" in users and "diloco" not in users:
        conditions.append("`streaming = true`")
    return f", with {' or '.join(conditions)} only"


def values(schema: dict[str, Any]) -> str:
    """Return the type and bounds of a key, from its JSON schema."""
    if "anyOf" in schema:
        return " or ".join(values(choice) for choice in schema["anyOf"] if choice["type"] != "null")
    if "const" in schema:
        return f'`"{schema["const"]}"`'
    if "enum" in schema:
        return ", ".join(f'`"{choice}"`' for choice in schema["enum"])
    if schema["type"] == "array":
        return "list of two numbers" if "maxItems" in schema else "list of numbers"

    bounds = [
        f"{sign} {LARGE_BOUNDS.get(schema[bound], schema[bound])}"
        for bound, sign in BOUND_SIGNS.items()
        if bound in schema
    ]
    return f"{schema['type']} {' and '.join(bounds)}".strip()


def page() -> str:
    """Return the text of docs/configuration.md."""
    return "\n".join([HEAD, *tables(Config()), ""])


if __name__ == "__main__":
    make_parser(__doc__).parse_args()
    print(page(), end="")
