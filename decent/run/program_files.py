"""The files that make up the running program, each with its path below the checkout."""

import inspect
import os
import sys
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType, ModuleType
from typing import NamedTuple

from decent.run.sources import find_source

PACKAGES = ("config", "data", "decent", "model", "optim")

# An installed package keeps the checkout's top-level files in decent/program/.
_PACKAGE = Path(__file__).parents[1]
CHECKOUT = (_PACKAGE / "program" if (_PACKAGE / "program").exists() else _PACKAGE.parent).resolve()

_SCRIPT_NAMES = ("__main__", "__mp_main__")
_LAUNCHER = "decent.files.snapshot"  # It starts a job from its copy, and so its __file__ is not in the checkout.

# torch imports the code that it generates, and the tests fork their workers from a server.
_OTHER_PACKAGES = (*_SCRIPT_NAMES, "torch", "tests")
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep


class Source(NamedTuple):
    name: str  # its path below the checkout, or else below the directory from which it is imported
    file: Path  # Under `join` and SLURM, this is in the copy of the sources.
    is_in_checkout: bool


def list_program(model_modules: Iterable[ModuleType]) -> dict[str, Source]:
    """Return our files, the model's and the script, by their names."""
    model_files = [_describe_module(module) for module in model_modules if not _is_library(str(module.__file__))]
    return _by_name([*list_our_files(), *model_files, find_script()])


def list_our_files() -> list[Source]:
    """Return train.py and the imported ones of PACKAGES.

    A package counts as a whole, because the launcher and the settings decide which of its modules are imported.
    """
    modules = [sys.modules[name] for name in PACKAGES if getattr(sys.modules.get(name), "__file__", None)]
    sources = []
    for module in modules:
        source = _describe_module(module)
        directory = source.file.parent
        files = list(list_package(directory)) if source.file.name == "__init__.py" else [source.file]
        if module.__name__ == "config":
            files.append(directory / "train.py")

        prefix = source.name.removesuffix(source.file.name)
        for file in filter(os.path.isfile, files):
            name = prefix + str(file).removeprefix(f"{directory}/")
            sources.append(Source(name, file, source.is_in_checkout))
    return sources


def list_package(directory: Path) -> Iterator[Path]:
    """Yield the modules of a package and its subpackages. Other directories may hold a corpus of source code."""
    yield from (path for path in directory.glob("*.py") if path.stem.isidentifier())  # Editors leave other names.
    for marker in directory.glob("*/__init__.py"):
        yield from list_package(marker.parent)


def list_imported() -> dict[str, Source]:
    """Return the script and the imported modules by their names, without those of Python and of libraries."""
    sources = []
    for name, module in sys.modules.copy().items():
        package = name.partition(".")[0]
        if package in sys.stdlib_module_names or package in _OTHER_PACKAGES or name == _LAUNCHER:
            continue

        path = inspect.getattr_static(module, "__file__", None)  # Any other lookup may load a lazy module.
        if isinstance(path, str) and os.path.isabs(path) and (package in PACKAGES or not _is_library(path)):
            sources.append(_describe_module(module))
    return _by_name([*sources, find_script()])


def find_script() -> Source | None:
    """Return the script that has called this function, or None if there is none, as in a notebook."""
    frames = list_script_frames()
    if not frames:
        return None

    original = frames[0].f_globals.get("__file__")
    file = Path(frames[0].f_code.co_filename).absolute()
    is_script = original and not _is_library(original) and file.is_file()
    return _describe(str(original), file, depth=1) if is_script else None


def list_script_frames() -> list[FrameType]:
    """Return the script's frames, from the innermost. A profiler or a launcher may be another __main__ around it."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    mains = [frame for frame in frames if frame.f_globals.get("__name__") in _SCRIPT_NAMES]
    return [frame for frame in mains if frame.f_globals is mains[0].f_globals]


def _by_name(sources: Iterable[Source | None]) -> dict[str, Source]:
    return {source.name: source for source in sources if source and source.file.is_file()}


def _describe_module(module: ModuleType) -> Source:
    file = find_source(module)
    n_packages = module.__name__.count(".") + (file.name == "__init__.py")
    return _describe(str(module.__file__), file, depth=n_packages + 1)


def _describe(original: str, file: Path, *, depth: int) -> Source:
    """Return a file with its name. Outside the checkout, that consists of the last `depth` parts of its path."""
    absolute = os.path.abspath(original)
    if absolute.startswith(f"{CHECKOUT}/"):
        return Source(absolute.removeprefix(f"{CHECKOUT}/"), file, is_in_checkout=True)

    path = Path(absolute)
    for parent in path.parents:
        if parent.resolve() == CHECKOUT:  # The path leads there through a link.
            return Source(path.relative_to(parent).as_posix(), file, is_in_checkout=True)
    return Source("/".join(path.parts[-depth:]), file, is_in_checkout=False)


def _is_library(path: str) -> bool:
    if "-packages/" not in path:
        return path.startswith(_STANDARD_LIBRARY)

    rest = path.removeprefix(str(CHECKOUT))  # The checkout may hold an environment, or be installed in one.
    return "/site-packages/" in rest or "/dist-packages/" in rest
