"""A process that does a script's imports ahead of time, waits for its rank, and then runs the script as a worker.

    python spare.py CHANNEL PREPARATION SOURCE SCRIPT ARGUMENTS...

    agent   starts it . . . . . . . . . . . . . . . | sends RANK and the like | watches it like any other worker
    spare   imports | closes its direction | waits  |                         | runs the script from its first line

The result must be that of a fresh process. So if an import fails, asks for a variable that is still to come, or takes
GPU memory, the spare replaces itself with one that imports nothing ahead.

workers.py is the agent's side. This file imports nothing of the project, because the ranks compare their modules.
"""

import ast
import gc
import json
import os
import socket
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from enum import StrEnum, auto
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

# The environment variables that are known only once a round has begun.
ROUND_VARIABLES = frozenset(
    {
        *("RANK", "GROUP_RANK", "ROLE_RANK", "WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"),
        *("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE"),
    }
)


class Preparation(StrEnum):
    NOTHING = auto()
    IMPORTS = auto()
    COMPILER = auto()  # the imports, and the part of torch.compile's start that needs no model


def main() -> None:
    _, descriptor, preparation, source, script, *arguments = sys.argv
    channel = socket.socket(fileno=int(descriptor))
    watcher = threading.Thread(target=_wait_for_agent, args=[channel], name="spare", daemon=True)
    watcher.start()

    sys.argv = [script, *arguments]
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(script)

    loader = SourceFileLoader("__main__", source)
    module = ModuleType("__main__")
    module.__file__ = script
    module.__loader__ = loader
    sys.modules["__main__"] = module

    if preparation != Preparation.NOTHING:
        environment = dict(os.environ)
        directory = os.getcwd()
        is_sound = _prepare(Path(source), compiles=preparation == Preparation.COMPILER)
        if not is_sound:
            os.chdir(directory)
            _start_over(environment, n_later_arguments=2 + len(arguments))

    with channel, channel.makefile("rb") as lines:
        with suppress(OSError):  # An agent that could not wait has closed its end already.
            channel.shutdown(socket.SHUT_WR)
        watcher.join()
        os.environ.update(json.loads(lines.readline()))
    loader.exec_module(module)


def find_leading_imports(source: bytes) -> list[ast.stmt]:
    """Return a script's imports up to the first statement that may prepare for later ones, as by changing sys.path."""
    imports: list[ast.stmt] = []
    for statement in ast.parse(source).body:
        match statement:
            case ast.Import() | ast.ImportFrom():
                imports.append(statement)
            case ast.Expr(value=ast.Constant()):  # the docstring
                pass
            case _:
                break
    return imports


def _prepare(source: Path, *, compiles: bool) -> bool:
    """Do the script's imports. Return whether this process can still become any rank, and holds no GPU memory."""
    gc.disable()  # Imports create many objects and little garbage.
    try:
        with _recording_variables() as names_read:
            imports = ast.Module(find_leading_imports(source.read_bytes()), type_ignores=[])
            exec(compile(imports, f"<imports of {source.name}>", "exec"), {"__name__": "__main__"})
            if "torch" in sys.modules:
                _prepare_torch(compiles=compiles)
    except (Exception, SystemExit):  # The worker meets the same error, and reports it.
        return False
    gc.freeze()
    gc.enable()

    has_used_gpu = "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized()
    return not has_used_gpu and not names_read & ROUND_VARIABLES


def _prepare_torch(*, compiles: bool) -> None:
    """Do what torch leaves until its first use. These names are private, so any of them may be gone."""
    with suppress(Exception):
        import_module("torch._dynamo")  # Every optimizer imports it.
        if compiles:
            import_module("torch._inductor.compile_fx")
            import_module("torch._inductor.codecache").torch_key()  # This hashes torch's sources.


@contextmanager
def _recording_variables() -> Generator[set[str]]:
    """Yield the names of the environment variables for which the block asks, whether or not they are set."""
    names: set[str] = set()
    environ_type: Any = type(os.environ)
    get_item = environ_type.__getitem__  # get(), getenv() and `in` all end up here.

    def record(environ: object, name: str) -> str:
        names.add(name)
        return get_item(environ, name)

    environ_type.__getitem__ = record
    try:
        yield names
    finally:
        environ_type.__getitem__ = get_item


def _start_over(environment: dict[str, str], *, n_later_arguments: int) -> NoReturn:
    """Replace this process with a spare that prepares nothing. It keeps its process id and its channel."""
    command = [sys.executable, *sys.orig_argv[1:]]
    command[-n_later_arguments - 1] = Preparation.NOTHING
    os.execve(sys.executable, command, environment)


def _wait_for_agent(channel: socket.socket) -> None:
    """Return when the agent's message has come. If the agent goes away instead, exit, even during the imports."""
    if not channel.recv(1, socket.MSG_PEEK):
        os._exit(0)


if __name__ == "__main__":
    main()
