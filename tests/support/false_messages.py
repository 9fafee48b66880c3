"""A machine whose messages are not what the program would send. Workers call these through `call_on_rank`."""

import os
import sys
import uuid
from pathlib import Path
from types import SimpleNamespace

import decent.ranks.world
from tests.support.faults import on_rank


def call_on_rank(rank, function, *arguments):
    """Return the argument `first` of `Launcher.run` with which one rank calls a function of this module."""
    return on_rank(rank, f"from {__name__} import {function.__name__}; {function.__name__}(*{arguments!r})\n")


def send_in_place_of(text, replacement):
    """Replace a text in all that this rank sends through its World."""
    encode = decent.ranks.world.encode
    decent.ranks.world.encode = lambda value: encode(value).replace(text.encode(), replacement.encode())


def choose_random_names(name):
    """Make this rank propose a name of its choice where the ranks agree on a random one."""
    uuid.uuid4 = lambda: SimpleNamespace(hex=name)


def report_access(directory, report):
    """Append to the file `report` each path in a directory that this rank opens, lists, creates or renames."""
    descriptor = os.open(report, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def watch(event, arguments):
        is_access = event in ("open", "os.listdir", "os.scandir", "os.mkdir", "os.rename")
        if is_access and isinstance(arguments[0], str | Path):
            path = Path(os.path.abspath(arguments[0]))
            if path.is_relative_to(directory):
                os.write(descriptor, f"{event} {path}\n".encode())

    sys.addaudithook(watch)


def fail_with(message):
    """Make the first batch raise an unexpected error, such as one that quotes another machine."""
    from decent.run.loop import Loop

    def next_batch(self):
        raise RuntimeError(message)

    Loop.next_batch = next_batch
