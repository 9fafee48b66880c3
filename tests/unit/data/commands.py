"""Run the preparation commands, and return their output. A failure must print exactly one line."""

import contextlib
import io
import subprocess
import sys
from concurrent.futures import Executor, Future
from unittest.mock import patch

import pytest

from data.openwebtext import prepare as openwebtext
from data.prepare import pipeline
from tests.support.launcher import ROOT


def run_main(*args, cwd="/", returncode=0):
    """Run data/openwebtext/prepare.py in this process. With returncode=None, it may succeed or refuse."""
    stream = io.TextIOWrapper(io.BytesIO(), write_through=True)
    with contextlib.chdir(cwd), contextlib.redirect_stdout(stream), contextlib.redirect_stderr(stream):
        with patch.object(sys, "argv", ["prepare.py", *map(str, args)]), pytest.raises(SystemExit) as caught:
            sys.exit(openwebtext.main())

    output = stream.buffer.getvalue().decode()
    assert caught.value.code in ((0, 2) if returncode is None else (returncode,)), output
    assert caught.value.code == 0 or len(output.splitlines()) == 1 or "usage:" in output, output
    return output


class _InlinePool(Executor):
    """Does the work of the pipeline's worker processes in this one."""

    def __init__(self, *, initargs, **_):
        [self._context] = initargs

    def submit(self, function, *args):
        future = Future()
        with patch.object(pipeline, "_worker", self._context, create=True):
            try:
                future.set_result(function(*args))
            except Exception as error:
                future.set_exception(error)
        return future


def without_workers():
    """Return a context in which local files are prepared without forks, which take longer than a small corpus does."""
    return patch.object(pipeline, "ProcessPoolExecutor", _InlinePool)


def run_script(*args, corpus="openwebtext", returncode=0, prefix="", **options):
    """Run a corpus's prepare.py in a subprocess. `prefix` is a wrapper command, such as prlimit."""
    command = [*prefix.split(), sys.executable, ROOT / "data" / corpus / "prepare.py", *map(str, args)]
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=100, **options)

    assert result.returncode == returncode, result.stderr
    assert returncode == 0 or len(result.stderr.splitlines()) == 1, result.stderr
    return result.stdout + result.stderr
