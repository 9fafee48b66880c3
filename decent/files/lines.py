"""Text files that grow line by line, such as a run's log and its metrics."""

from collections import deque
from contextlib import nullcontext, suppress
from pathlib import Path

from decent.files import reading
from decent.files.atomic import LINES, append_line, log_write_errors, new_file


class LineFile:
    """Appends lines in a background thread, so that training continues while the file system stalls.

    Nodes whose mounts seem to be separate may still share a bucket, if their caches hide that for long. All of them
    then write the same file, and each may find the others' lines in it, or lose its own. So each of these writers
    keeps the file's contents in memory, and restores them whenever the file's size is not what it expects.

    Args:
        has_other_writers: whether other nodes write their own version of the file, and nobody else adds to it.
        logs_errors: False for the log itself.
    """

    def __init__(self, path: Path, *, has_other_writers: bool = False, logs_errors: bool = True) -> None:
        self._path = path
        self._logs_errors = logs_errors
        self._pending: deque[str] = deque()

        self._contents: bytearray | None = None
        if has_other_writers:
            with suppress(OSError):
                self._contents = bytearray(reading.read_bytes(path) if reading.exists(path) else b"")

    def append(self, line: str) -> None:
        self._pending.append(line)
        LINES.submit(self._write_pending)

    def _write_pending(self) -> None:
        """Write all lines that have piled up at once, because each write to a bucket may upload the whole file."""
        lines = [self._pending.popleft() for _ in range(len(self._pending))]
        if lines:
            with log_write_errors(self._path.name) if self._logs_errors else nullcontext():
                self._write("\n".join(lines))

    def _write(self, text: str) -> None:
        if self._contents is None:
            append_line(self._path, text)
            return

        is_as_we_left_it = self._read_size() == len(self._contents)
        self._contents += f"{text}\n".encode()
        if is_as_we_left_it:
            append_line(self._path, text)

        has_our_contents = self._read_size() == len(self._contents)
        if not has_our_contents:
            with new_file(self._path) as file:
                file.write(self._contents)

    def _read_size(self) -> int:
        with suppress(FileNotFoundError):
            return reading.read_with_retries(self._path, Path.stat).st_size
        return 0
