"""Running a program from a copy of its Python files, so that editing or pulling the checkout does not change it.

`decent join` restarts its workers at every change of members, and SLURM requeues a job days later. So both copy the
sources once, with copy_sources.sh. The copy of /a/b.py is <directory>/a/b.py.

Only the code comes from there. A module's __file__ and __path__, sys.path and the working directory still name the
checkout, so all other files are found, and written, where they always are. A traceback names the copy, whose lines are
the ones that ran.

A worker starts through this file, which therefore imports nothing of the project:

    python snapshot.py DIRECTORY /path/to/train.py ARGUMENTS...    # An empty DIRECTORY means that there is no copy.
"""

import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from importlib import machinery
from pathlib import Path
from types import ModuleType
lazy from importlib.resources.readers import FileReader
lazy from multiprocessing import spawn

_MODULE = "decent.files.snapshot"


class Snapshot:
    """A directory with copies of Python files. As an entry of sys.path_hooks, it makes imports take them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def copy_of(self, path: str | Path) -> str:
        return f"{self.directory}{os.path.abspath(path)}"

    def __call__(self, entry: str) -> _Finder:
        """Return the finder for an entry of sys.path or of a package's __path__. An ImportError leaves it to Python."""
        for spelling in (entry, os.path.realpath(entry)):  # PYTHONPATH may reach the checkout through a link.
            if os.path.isdir(self.copy_of(spelling)):
                return _Finder(entry, copy=self.copy_of(spelling))
        raise ImportError(f"{self.directory} has no copy of {entry}")

    @contextmanager
    def installed(self) -> Generator[None]:
        self.install()
        try:
            yield
        finally:
            sys.path_hooks.remove(self)
            sys.path_importer_cache.clear()

    def install(self) -> None:
        sys.path_hooks.insert(0, self)
        sys.path_importer_cache.clear()


class _Finder(machinery.FileFinder):
    """Finds the modules of one directory in its copy. Compiled ones, and any that the copy lacks, come from itself."""

    def __init__(self, path: str, *, copy: str) -> None:
        super().__init__(
            path,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._copy = machinery.FileFinder(copy, (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES))

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> machinery.ModuleSpec | None:
        present = super().find_spec(fullname, target)
        spec = self._copy.find_spec(fullname, target)
        if spec is None:
            return present

        # The copy has the directories above the checkout, but not the __init__.py that one of them may hold.
        is_bare_directory = spec.origin is None and not any(Path(self._copy.path, fullname.split(".")[-1]).glob("*.py"))
        if present and (is_bare_directory or isinstance(present.loader, machinery.ExtensionFileLoader)):
            return present

        if spec.origin:  # A directory without __init__.py has none.
            spec.loader = _Loader(fullname, spec.origin, original=self._original_of(spec.origin))
            spec.origin = self._original_of(spec.origin)
        if spec.submodule_search_locations:
            spec.submodule_search_locations = [self._original_of(place) for place in spec.submodule_search_locations]
        return spec

    def _original_of(self, path: str) -> str:
        return os.path.join(self.path, os.path.relpath(path, self._copy.path))


class _Loader(machinery.SourceFileLoader):
    """Loads a module from the copy at `path`, and shows importlib.resources the files beside its original."""

    def __init__(self, fullname: str, path: str, *, original: str) -> None:
        super().__init__(fullname, path)
        self._original = original

    def get_resource_reader(self, name: str | None = None) -> FileReader:
        return FileReader(machinery.SourceFileLoader(self.name, self._original))


def python_arguments(script: Path) -> list[str]:
    """Return the arguments with which Python runs a script on the same sources as this process."""
    snapshot = _find_installed_snapshot()
    return [find_copy(__file__), str(snapshot.directory) if snapshot else "", str(script)]


def find_copy(path: str | Path) -> str:
    """Return the copy of a path if this process runs from a snapshot, and otherwise the path itself."""
    snapshot = _find_installed_snapshot()
    return snapshot.copy_of(path) if snapshot else str(path)


def _find_installed_snapshot() -> Snapshot | None:
    return next((hook for hook in sys.path_hooks if isinstance(hook, Snapshot)), None)


def enter_directory_of(script: str) -> None:
    """Let imports find the modules beside a script, in place of those beside the running one."""
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(script)


def run_script(script: str, arguments: list[str], *, name: str = "__main__") -> None:
    """Run the copy of a script as `python script arguments` would run the original."""
    enter_directory_of(script)
    sys.argv = [script, *arguments]

    loader = machinery.SourceFileLoader(name, find_copy(script))
    module = ModuleType(name)
    module.__file__ = script
    # The type stubs still demand load_module(), which Python 3.15 has removed.
    module.__loader__ = loader  # pyright: ignore[reportAttributeAccessIssue]
    sys.modules["__main__"] = sys.modules["__mp_main__"] = module  # multiprocessing uses both names.
    loader.exec_module(module)


def _start_children_here(directory: str) -> None:
    """Make the children of multiprocessing, such as a DataLoader's workers, run this file in place of the script."""
    describe_plain_child = spawn.get_preparation_data

    def describe_child(name: str) -> dict[str, object]:
        program, *arguments = sys.argv
        argv = [program, directory, sys.modules["__main__"].__file__, *arguments]
        return describe_plain_child(name) | {"init_main_from_path": __file__, "sys_argv": argv}

    spawn.get_preparation_data = describe_child


def _main(name: str) -> None:
    _, directory, script, *arguments = sys.argv
    if _find_installed_snapshot():  # A fork server has run the script for its children.
        sys.argv = [script, *arguments]
        return

    if directory:
        Snapshot(Path(directory)).install()
        _start_children_here(directory)
    run_script(script, arguments, name=name)


if __name__ == "__main__":
    sys.modules[_MODULE] = sys.modules[__name__]  # An import must find the installed Snapshot, and no second class.
    _main(__name__)
elif __name__ == "__mp_main__":
    # multiprocessing looks for the script's names among these globals, so this file's code needs others.
    if _MODULE not in sys.modules:
        sys.modules[_MODULE] = ModuleType(_MODULE)
        sys.modules[_MODULE].__file__ = __file__
        machinery.SourceFileLoader(_MODULE, __file__).exec_module(sys.modules[_MODULE])
    sys.modules[_MODULE]._main(__name__)
    globals().update(vars(sys.modules["__main__"]))
