"""Open the files of a Hub dataset: from the Hugging Face cache if they are there, and otherwise over HTTP.

A failed request is repeated for the same range of bytes. So the reader of a format never notices an outage, and cannot
lose or repeat a document.
"""

import functools
import io
import logging
import os
import re
from typing import Any, BinaryIO, ClassVar

import fsspec
from huggingface_hub import HfFileSystem, constants, get_session, try_to_load_from_cache
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status

from data.prepare.outages import with_retries

_DEFAULT_BLOCK_BYTES = 5 * 2**20  # As in the Hub's client.
_FILE_AT_COMMIT = re.compile(r"datasets/(?P<repo_id>[^@]+)@(?P<revision>[0-9a-f]{40})/(?P<filename>.+)")


class HubFileSystem(HfFileSystem):
    """The file system behind hf:// URLs, extended by retries and by the cache."""

    # The datasets library does not tell how far it has read, so this file and its size stand for its progress.
    _last_opened: ClassVar[tuple[BinaryIO, int] | None] = None

    @classmethod
    def register(cls) -> None:
        """Make the datasets library use this class in this process, and reset fraction_read()."""
        fsspec.register_implementation("hf", cls, clobber=True)
        logging.getLogger("huggingface_hub.utils._http").setLevel(logging.ERROR)  # It logs two lines per retry.
        cls._last_opened = None

    @classmethod
    def fraction_read(cls) -> float:
        """Return the relative position in the file that was opened last."""
        if cls._last_opened is None:
            return 0.0
        file, n_bytes = cls._last_opened
        return 1.0 if file.closed else file.tell() / max(1, n_bytes)

    def info(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        return with_retries(functools.partial(super().info, *args, **kwargs))

    def _open(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, path: str, mode: str = "rb", block_size: int | None = None, max_blocks: int = 2, **kwargs: Any
    ) -> Any:
        match = _FILE_AT_COMMIT.fullmatch(path)
        if match is None or mode != "rb":
            return super()._open(path, mode, block_size, **kwargs)

        n_bytes = self.info(path)["size"]
        cached = try_to_load_from_cache(**match.groupdict(), repo_type="dataset")
        if isinstance(cached, str) and os.access(cached, os.R_OK) and os.path.getsize(cached) == n_bytes:
            file = open(cached, "rb")
        else:
            block_bytes = block_size or _DEFAULT_BLOCK_BYTES
            remote = _RemoteFile(self.url(path), n_bytes, block_bytes=block_bytes, max_blocks=max_blocks)
            file = io.BufferedReader(remote)

        HubFileSystem._last_opened = (file, n_bytes)
        return file


class _RemoteFile(io.RawIOBase):
    """A file that is downloaded on demand, one block per request.

    It holds the max_blocks most recently used blocks. It also keeps the file's final block, which the readers of
    Parquet and zip need both first and last.
    """

    def __init__(self, url: str, n_bytes: int, *, block_bytes: int, max_blocks: int) -> None:
        self._url = url
        self._n_bytes = n_bytes
        self._block_bytes = block_bytes
        self._max_blocks = max_blocks
        self._position = 0
        self._blocks: dict[int, bytes] = {}  # The keys are offsets, with the most recently used one last.

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._n_bytes}
        self._position = max(0, origins[whence] + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._n_bytes:
            return 0
        if self._block_start not in self._blocks:
            self._make_room()
            with_retries(self._download_block)

        block = self._blocks.pop(self._block_start)
        self._blocks[self._block_start] = block

        offset = self._position - self._block_start
        data = memoryview(block)[offset : offset + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def close(self) -> None:
        self._blocks.clear()
        super().close()

    @property
    def _block_start(self) -> int:
        return self._position - self._position % self._block_bytes

    def _make_room(self) -> None:
        evictable = [start for start in self._blocks if start + self._block_bytes < self._n_bytes]
        if len(evictable) >= self._max_blocks:
            del self._blocks[evictable[0]]

    def _download_block(self) -> None:
        start = self._block_start
        end = min(start + self._block_bytes, self._n_bytes)
        headers = build_hf_headers() | {"Range": f"bytes={start}-{end - 1}"}
        timeout_s = constants.HF_HUB_DOWNLOAD_TIMEOUT

        # Unless it is streamed, a response keeps its content in a reference cycle, until the garbage collector runs.
        with get_session().stream("GET", self._url, headers=headers, timeout=timeout_s) as response:
            hf_raise_for_status(response)
            content = b"".join(response.iter_bytes())

        if len(content) == end - start:
            self._blocks[start] = content
        elif len(content) == self._n_bytes:  # Some mirrors ignore the range.
            self._block_bytes = self._n_bytes
            self._blocks = {0: content}
        else:
            raise OSError(f"{self._url} has sent {len(content):,} bytes instead of {end - start:,}")
