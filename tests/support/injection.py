"""Calls functions in the processes that a test starts, and fails the test if a fault never strikes.

    full_disk = inject(fill_disk, max_file_bytes=500)
    launcher.run(first=full_disk)                                            # before train.py, on every rank
    launcher.run(n=2, first=full_disk.at_call(8, DecentDP, "mix").on_rank(1))  # in step 8, on one rank

The function must be defined at the top level of a module, which the worker imports before its first call, and on
every rank, because the ranks compare the source files that they have loaded. faults/ has the common functions.

A function that takes effect later says so, through `replacing`, `before_call` or `arm`. Each of these must then strike
in at least one process of the run, and so must `at_call` and `on_rank`. Only `may_not_strike` lifts that.

This module imports only the standard library, because some processes load it before anything else.
"""

import functools
import hashlib
import importlib
import io
import itertools
import os
import pickle
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType
from typing import Any

_ROOT = Path(__file__).resolve().parents[2]
_STRIKES = ".strikes"  # This directory has a link named *.armed for each fault, and *.struck once it has struck.
_MAX_DESCRIPTION = 500  # in characters; the length of a link's target is limited


# --- In the test ---


@dataclass(frozen=True, eq=False)
class _Call:
    description: str
    function: Callable[..., object]
    args: tuple[object, ...]
    options: dict[str, object]
    must_strike: bool = True


@dataclass(frozen=True, repr=False)
class Injection:
    """Function calls for another process to make. `a + b` makes those of a, and then those of b."""

    calls: tuple[_Call, ...] = ()

    def __add__(self, other: Injection) -> Injection:
        return Injection(self.calls + other.calls)

    def __bool__(self) -> bool:
        return bool(self.calls)

    def __repr__(self) -> str:
        return " + ".join(call.description for call in self.calls)

    def on_rank(self, *ranks: int) -> Injection:
        """Make the calls only on these ranks."""
        return self._defer(f"on rank {', '.join(map(str, ranks))}", _run_on_ranks, ranks)

    def at_call(self, n: int, owner: object, name: str) -> Injection:
        """Make the calls just before the n-th call of a class's method or of a module's function."""
        return self._defer(f"at call {n} of {name}", _run_at_call, n, owner, name)

    def may_not_strike(self) -> Injection:
        """Let the test pass although these calls, or what they arm, never take effect."""
        calls = []
        for call in self.calls:
            # on_rank() and at_call() keep the injection that they wrap among their arguments.
            args = tuple(arg.may_not_strike() if isinstance(arg, Injection) else arg for arg in call.args)
            calls.append(replace(call, args=args, must_strike=False))
        return Injection(tuple(calls))

    def as_code(self, directory: Path) -> str:
        """Return the Python code that makes the calls. It leaves a record in `directory` for `require_strikes`."""
        if not self:
            return ""

        (directory / _STRIKES).mkdir(exist_ok=True)
        file = io.BytesIO()
        _Pickler(file).dump(self)

        # The repository is on the path only for the tests' modules, so that the program must find its own.
        lines = [
            f"import pickle, sys; sys.path.append({str(_ROOT)!r})",
            f"injection = pickle.loads({file.getvalue()!r}); sys.path.pop()",
            f"injection.start({str(directory)!r})",
        ]
        return "\n".join(lines) + "\n"

    def start(self, directory: str) -> None:
        """Make the calls in this process. The result of `as_code` calls this."""
        global _strikes
        _strikes = Path(directory, _STRIKES)
        self._run()

    def _run(self) -> None:
        for call in self.calls:
            token = _current_call.set(call)
            try:
                call.function(*call.args, **call.options)
            finally:
                _current_call.reset(token)

    def _defer(self, condition: str, function: Callable[..., None], *args: object) -> Injection:
        return Injection((_Call(f"{self!r} {condition}", function, (self, *args), {}),))


NOTHING = Injection()


def inject(function: Callable[..., object], /, *args: object, **options: object) -> Injection:
    """Return the call function(*args, **options). An argument must be a module, or picklable."""
    arguments = [*map(repr, args), *(f"{name}={value!r}" for name, value in options.items())]
    return Injection((_Call(f"{function.__name__}({', '.join(arguments)})", function, args, options),))


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        if isinstance(value, ModuleType):
            return importlib.import_module, (value.__name__,)
        return NotImplemented


def inject_at_startup(directory: Path, injection: Injection) -> dict[str, str]:
    """Return environment variables with which every new Python process makes the calls before anything else.

    That reaches workers which torchrun, SLURM or `decent join` starts. See faults/startup.py for what such a function
    may import. Injections into one directory add up.
    """
    with open(directory / "sitecustomize.py", "a") as file:  # Python imports this module by itself.
        file.write(injection.as_code(directory))
    return {"PYTHONPATH": str(directory)}


class NeverStruck(Exception):
    """This is no AssertionError, which a test of a fault may be waiting for."""


def require_strikes(directory: Path, output: str = "") -> None:
    """Raise NeverStruck if a fault was armed but has struck in no process. The processes' output joins the message."""
    armed = (directory / _STRIKES).glob("*.armed")
    missed = sorted(os.readlink(link) for link in armed if not link.with_suffix(".struck").is_symlink())
    if missed:
        raise NeverStruck(f"{'; '.join(missed)}. If that is intended, add .may_not_strike()\n{output}")


# --- In the other process ---

_strikes: Path  # Injection.start() sets it.
_current_call: ContextVar[_Call] = ContextVar("current_call")


def current_rank() -> int:
    return int(os.environ.get("RANK", 0))


def arm(event: str = "struck") -> Callable[[], None]:
    """Declare that the running function takes effect later, and return the function to call when it does.

    `event` completes the sentence "... has never", and tells apart several effects of one function. Call this, and
    so `replacing` and `before_call`, while the injected function runs, and not from one of its callbacks.
    """
    call = _current_call.get()
    if not call.must_strike:
        return lambda: None

    description = f"{call.description[:_MAX_DESCRIPTION]} has never {event}"
    name = hashlib.sha256(f"{call.description} {event}".encode()).hexdigest()

    @functools.cache
    def record(state: str) -> None:
        with suppress(FileExistsError):  # Unlike a file, a link is never half there, and evades the faults of files.
            os.symlink(description, _strikes / f"{name}.{state}")

    record("armed")
    return lambda: record("struck")


def replacing(owner: object, name: str) -> Callable[[Callable[..., Any]], None]:
    """Put the decorated function in the place of owner.<name>. It gets the original as its first argument."""
    original = getattr(owner, name)
    strike = arm(f"seen a call of {name}")

    def install(function: Callable[..., Any]) -> None:
        @functools.wraps(original, updated=())
        def replacement(*args: object, **options: object) -> Any:
            strike()
            return function(original, *args, **options)

        setattr(owner, name, replacement)

    return install


def before_call(n: int, owner: object, name: str) -> Callable[[Callable[..., object]], None]:
    """Call the decorated function just before the n-th call of owner.<name>, with that call's positional arguments."""
    strike = arm(f"seen call {n} of {name}")
    numbers = itertools.count(1)

    def install(function: Callable[..., object]) -> None:
        @replacing(owner, name)
        def count(original: Callable[..., Any], /, *args: object, **options: object) -> Any:
            if next(numbers) == n:
                strike()
                function(*args)
            return original(*args, **options)

    return install


def _run_on_ranks(injection: Injection, ranks: tuple[int, ...]) -> None:
    strike = arm("found such a rank")
    if current_rank() in ranks:
        strike()
        injection._run()


def _run_at_call(injection: Injection, n: int, owner: object, name: str) -> None:
    @before_call(n, owner, name)
    def run(*_: object) -> None:
        injection._run()
