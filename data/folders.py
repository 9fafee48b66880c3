"""The directory of the datasets and the commands that prepare them, in a checkout and in an installed package."""

import os
import shlex
import sys
from pathlib import Path

_SOURCE_DIR = Path(__file__).parent

# The wheel installs this package as decent/program/data/ (see pyproject.toml).
IS_INSTALLED = (_SOURCE_DIR.parent.parent / "decent_dp.py").exists()

# An installed package must not hold datasets, so they go below the working directory.
FOLDER = Path("data") if IS_INSTALLED else _SOURCE_DIR

# The directory of the State of the Union addresses for each small vocabulary. The name sotu-1024 belongs to the
# corpus of docs/results/small.toml, which has no end-of-text token.
SMALL_SOTU_NAMES = {4096: "sotu-4096", 1024: "sotu-1k"}


def how_to_make(path: Path) -> str:
    """Return advice on how to create a missing or damaged .bin file."""
    built_in = sorted(script.parent.name for script in _SOURCE_DIR.glob("*/prepare.py"))
    commands = {name: command_to_prepare(name) for name in built_in}
    for vocab_size, name in SMALL_SOTU_NAMES.items():
        commands[name] = f"{commands['sotu']} --vocab-size {vocab_size}"

    dataset = path.absolute().parent.name
    out = shlex.quote(str(path.parent))
    if dataset in commands:
        return f"create it with `{commands[dataset]} --out {out}`"

    command = f"{commands['openwebtext']} --input FILES --out {out}"
    return f"create it with `{command}`, or set dataset to {' or '.join(built_in)}"


def command_to_prepare(dataset: str) -> str:
    """Return the command that runs data/<dataset>/prepare.py from the working directory."""
    name = "prepare" if dataset == "openwebtext" else dataset
    if IS_INSTALLED:
        # pipx and `uv tool` put the short form on PATH, but not the environment's Python.
        has_python = os.path.dirname(sys.executable) in os.get_exec_path()
        return f"python -m decent {name}" if has_python else f"decent {name}"
    if os.path.isfile("decent/__main__.py"):
        return f"python -m decent {name}"

    # `python -m` finds a checkout's package only from its top directory.
    script = os.path.relpath(_SOURCE_DIR / dataset / "prepare.py")
    return f"python {shlex.quote(script)}"
