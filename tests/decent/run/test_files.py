"""decent/run/files.py: a file, or a line, is written whole or not at all."""

import resource

import pytest

from decent.run.files import append_line, new_file


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_an_interrupted_writer_leaves_the_older_file(tmp_path, error):
    path = tmp_path / "train.bin"
    path.write_bytes(b"older")
    with pytest.raises(error), new_file(path) as file:  # noqa: PT012
        file.write(b"newer")
        raise error
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"older"]
    with new_file(path) as file:
        file.write(b"newer")
        assert path.read_bytes() == b"older"
    (tmp_path / "plain").touch()
    assert path.read_bytes() == b"newer"
    assert path.stat().st_mode == (tmp_path / "plain").stat().st_mode


def test_metrics_line_is_written_whole_or_not_at_all(tmp_path):
    """Under a limit of the file's size a write stops in the middle of a line, as it does on a full disk."""
    path = tmp_path / "metrics.jsonl"
    append_line(path, "a" * 50)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (80, hard))
    try:
        with pytest.raises(OSError, match="No space left"):
            append_line(path, "b" * 50)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    append_line(path, "c")
    assert path.read_text() == "a" * 50 + "\nc\n"
