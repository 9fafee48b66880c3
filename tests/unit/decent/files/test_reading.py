"""decent/files/reading.py: an error of the file system is no evidence about a file."""

import errno
import os
from unittest.mock import Mock

import pytest

from decent.files import reading
from decent.files.free_path import find_free_path
from decent.run.reporting import advice
from tests.support.faults.reads import NthRead, failing_reads

QUESTIONS = {
    "read_bytes": (lambda directory: reading.read_bytes(directory / "file"), b"contents"),
    "exists": (lambda directory: reading.exists(directory / "file"), True),
    "is_file": (lambda directory: reading.is_file(directory / "file"), True),
    "is_directory": (reading.is_directory, True),
    "is_link": (lambda directory: reading.is_link(directory / "link"), True),
    "list_directory": (lambda directory: [path.name for path in reading.list_directory(directory, "f*")], ["file"]),
    "find_free_path": (lambda directory: find_free_path(directory, "file").name, "file-2"),
}


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "file").write_bytes(b"contents")
    (tmp_path / "link").symlink_to("nowhere")
    return tmp_path


@pytest.mark.parametrize(("ask", "answer"), QUESTIONS.values(), ids=QUESTIONS)
def test_passing_error_changes_no_answer_and_a_lasting_one_is_raised(directory, ask, answer):
    first_read = NthRead(0, directory)
    with failing_reads(first_read):
        assert ask(directory) == answer
    assert first_read.struck

    with pytest.raises(OSError, match=str(directory)), failing_reads(lambda *_: True):
        ask(directory)
    with pytest.raises(OSError, match=str(directory)), failing_reads(NthRead(0, directory)), reading.without_retries():
        ask(directory)


@pytest.mark.parametrize("name", ["missing", "file/below", "link"])
def test_missing_path_is_an_answer(directory, name):
    assert not reading.exists(directory / name)
    assert reading.list_directory(directory / name) == []


@pytest.mark.parametrize(
    ("code", "n_attempts"), [(errno.ENOENT, 1), (errno.EACCES, 1), (errno.EIO, 3), (errno.ESTALE, 3)]
)
def test_only_a_passing_error_is_retried_and_every_error_names_its_file(monkeypatch, tmp_path, code, n_attempts):
    monkeypatch.setattr(reading, "RETRY_PAUSES_S", (0, 0))
    read = Mock(side_effect=OSError(code, os.strerror(code)))
    with pytest.raises(OSError, match=f"{os.strerror(code)}: '{tmp_path}'"):
        reading.read_with_retries(tmp_path, read)
    assert read.call_count == n_attempts


def test_advice_needs_no_answer(tmp_path):
    with failing_reads(lambda *_: True):
        assert advice.new_run(tmp_path / "run", suffix="-lower-lr").endswith("log.run_name=run-lower-lr")


def test_library_that_hides_a_failed_read_does_not_make_a_file_damaged(directory):
    def load(path):
        try:
            return path.read_bytes()
        except OSError:
            raise RuntimeError("damaged") from None

    with failing_reads(NthRead(0, directory)):
        assert reading.load_with_retries(directory / "file", load) == b"contents"
    with pytest.raises(OSError, match="Input/output error"), failing_reads(lambda *_: True):
        reading.load_with_retries(directory / "file", load)
    with pytest.raises(RuntimeError, match="damaged"):
        reading.load_with_retries(directory / "file", Mock(side_effect=RuntimeError("damaged")))
