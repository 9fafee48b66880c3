"""The message of one chunk, in rows of equal size that the ranks own in turn.

    row     0  1  2  3  4 | 5  6       5 groups, each in two bits per value and with its scale,
    owner   0  1  2  0  1 | 2  0       and then the exact values of the chunk's small tensors

So small tensors cost no further messages. In the groups, their positions are sent as zeros.
"""

import math

import torch
from torch import Tensor
from torch.nn.functional import pad

from decent.codecs.facts import INT2_GROUP
from decent.diloco.streaming.int2 import SCALE_BYTES
from decent.diloco.streaming.plan import Chunk


class Message:
    """Holds q_i at first, which the owners then replace with d.

    Args:
        like: has the size and the dtype of one encoded group in its last dimension.
        small: the positions in the chunk that are sent exactly, if any. They are on the codec's device.
        dtype: of their values.
        device: where the rows are, which is where the network takes them from.
    """

    def __init__(
        self, chunk: Chunk, like: Tensor, *, small: Tensor | None, dtype: torch.dtype, device: torch.device
    ) -> None:
        self.chunk = chunk
        self.small = small
        self._dtype = dtype
        self._row_size = like.shape[-1]

        n_exact_rows = 0 if small is None else count_exact_rows(len(small), dtype)
        self.rows = torch.empty(len(chunk.groups) + n_exact_rows, self._row_size, dtype=like.dtype, device=device)

    def rows_of(self, rank: int, n_ranks: int) -> Tensor:
        """Return a view of the rows that fall to a rank, if n_ranks ranks take them in turn."""
        return self.rows[self.chunk.rows_of(rank, n_ranks)]

    def exact_rows_of(self, rank: int, n_ranks: int) -> slice:
        """Return which of the exact rows fall to a rank. They count on from the chunk's last group."""
        return slice((rank - self.chunk.groups.stop) % n_ranks, None, n_ranks)

    def find_small(self) -> Tensor | None:
        """Return a mask of the small tensors' values, in the shape of as_groups(), or None if there are none."""
        if self.small is None:
            return None

        mask = torch.zeros(len(self.chunk.groups) * INT2_GROUP, dtype=torch.bool, device=self.small.device)
        mask = mask.index_fill_(0, self.small, True).view(-1, INT2_GROUP)
        return mask.repeat_interleave(2, dim=1) if self._dtype.is_complex else mask

    def pack(self, values: Tensor) -> Tensor:
        """Return exact rows for the real or complex values of a tensor. They leave the place of the scale empty."""
        payload = values.reshape(-1).view(torch.uint8)
        payload_size = self._row_size - SCALE_BYTES
        return pad(pad(payload, (0, -len(payload) % payload_size)).view(-1, payload_size), (0, SCALE_BYTES))

    def unpack(self, rows: Tensor) -> Tensor:
        """Return the values of exact rows, with the zeros that fill the last. Dimensions before the rows' stay."""
        payload = rows[..., :-SCALE_BYTES].clone(memory_format=torch.contiguous_format)
        return payload.flatten(-2).view(self._dtype)


def count_exact_rows(n_values: int, dtype: torch.dtype) -> int:
    """Return the rows that this many values take. A row holds the bytes of a group's two-bit codes."""
    values_per_row = INT2_GROUP // 4 // dtype.to_real().itemsize
    return math.ceil(n_values / values_per_row)


def as_groups(values: Tensor) -> Tensor:
    """Return a view of a 1-D tensor with one row per group. A complex value counts as two real ones."""
    groups = values.view(-1, INT2_GROUP)
    return torch.view_as_real(groups).flatten(1) if values.is_complex() else groups


def as_values(groups: Tensor, dtype: torch.dtype) -> Tensor:
    """Undo as_groups(), and convert the values to a dtype."""
    return groups.to(dtype.to_real()).view(-1).view(dtype)
