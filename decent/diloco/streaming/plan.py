"""The pure parts of streaming DiLoCo: fragments, and their owners.

A buffer consists of groups of 256 values, which share a scale. A fragment is a range of groups, and does not depend on
the number of ranks. The ranks own the groups in turn, so a group keeps its owner when the number of fragments changes:

    group       0  1  2  3  4  5  6  7  8  9
    fragment    0  0  0  0  0  1  1  1  1  1
    owner       0  1  2  0  1  2  0  1  2  0
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from decent.codecs.facts import INT2_GROUP

_MIN_CHUNK_GROUPS = 2**11  # Every message has a fixed cost.


class Chunk(NamedTuple):
    """Consecutive groups of a flat buffer, which are encoded and sent together."""

    buffer_index: int
    groups: range

    @property
    def span(self) -> slice:
        """Its values within the buffer."""
        return slice(self.groups.start * INT2_GROUP, self.groups.stop * INT2_GROUP)

    def of(self, buffers: Sequence[Tensor]) -> Tensor:
        """Return a view of its values in flat buffers."""
        return buffers[self.buffer_index][self.span]

    def rows_of(self, rank: int, n_ranks: int) -> slice:
        """Return which of its groups fall to a rank, if n_ranks ranks take the buffer's groups in turn."""
        return slice((rank - self.groups.start) % n_ranks, None, n_ranks)


def split_fragment(sizes: Sequence[int], fragment: int, n_fragments: int, *, max_chunks: int) -> list[Chunk]:
    """Return the chunks of one fragment of every buffer. A small buffer has empty fragments.

    Args:
        sizes: the length of each buffer, up to the end of its last parameter.
        max_chunks: per buffer.
    """
    chunks = []
    for buffer_index, size in enumerate(sizes):
        n_groups = math.ceil(size / INT2_GROUP)
        groups = range(n_groups * fragment // n_fragments, n_groups * (fragment + 1) // n_fragments)

        chunk_size = max(_MIN_CHUNK_GROUPS, math.ceil(len(groups) / max_chunks))
        chunks += [Chunk(buffer_index, groups[i : i + chunk_size]) for i in range(0, len(groups), chunk_size)]
    return chunks
