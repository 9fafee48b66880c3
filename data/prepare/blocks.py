"""Fill a file with small pieces that arrive in random order, using only large reads and writes.

One write per document, at a random offset, makes a disk or a network file system wait millions of times. So the file
is divided into blocks that fit into memory, and is written twice, in place:

                    block 0    block 1
    write()         c a b      f d e      each piece is appended to the block in which it belongs
    sort_blocks()   a b c      d e f      each block is read, sorted in memory, and written back
"""

from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import BinaryIO

IO_BYTES = 2**20  # The preferred size of a read or a write.
_BLOCK_BYTES = 2**26
_MAX_PENDING_BYTES = 2**27  # The write buffers of all blocks share this much memory.


@dataclass
class _Block:
    """A range of the file, with the final offset within it and the size of each piece, in the order of arrival."""

    start_byte: int
    offsets: array[int] = field(default_factory=lambda: array("I"))
    sizes: array[int] = field(default_factory=lambda: array("I"))
    pending: bytearray = field(default_factory=bytearray)
    written_bytes: int = 0


class BlockWriter:
    """A writer for the next n_bytes of a file. Write each of them exactly once, and then exhaust sort_blocks()."""

    def __init__(self, file: BinaryIO, n_bytes: int) -> None:
        self._file = file
        self._blocks = [_Block(file.tell() + start) for start in range(0, n_bytes, _BLOCK_BYTES)]
        self._buffer_bytes = min(IO_BYTES, _MAX_PENDING_BYTES // max(1, len(self._blocks)))

    def write(self, offset_bytes: int, data: bytes) -> None:
        """Add data that belongs at an offset from this writer's first byte."""
        while data:
            index, offset_in_block = divmod(offset_bytes, _BLOCK_BYTES)
            piece = data[: _BLOCK_BYTES - offset_in_block]

            block = self._blocks[index]
            block.offsets.append(offset_in_block)
            block.sizes.append(len(piece))
            block.pending += piece
            if len(block.pending) >= self._buffer_bytes:
                self._flush(block)

            data = data[len(piece) :]
            offset_bytes += len(piece)

    def sort_blocks(self) -> Iterator[int]:
        """Move all pieces to their final offsets. Yield the size of each finished block, in bytes."""
        for block in self._blocks:
            self._flush(block)
        self._file.flush()

        for block in self._blocks:
            is_sorted = all(earlier < later for earlier, later in pairwise(block.offsets))
            if not is_sorted:
                self._sort(block)
            yield block.written_bytes

    def _flush(self, block: _Block) -> None:
        self._file.seek(block.start_byte + block.written_bytes)
        block.written_bytes += self._file.write(block.pending)
        block.pending.clear()

    def _sort(self, block: _Block) -> None:
        content = memoryview(bytearray(block.written_bytes))
        with open(self._file.name, "rb", buffering=IO_BYTES) as unsorted:
            unsorted.seek(block.start_byte)
            for offset, size in zip(block.offsets, block.sizes, strict=True):
                content[offset : offset + size] = unsorted.read(size)

        self._file.seek(block.start_byte)
        self._file.write(content)
