"""data/prepare/blocks.py: pieces in any order give the same file, with few writes."""

import random
import tempfile
from itertools import accumulate
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from data.prepare import blocks

pytestmark = pytest.mark.extended


def write_shuffled(pieces, *, seed=0, prefix=b""):
    """Return the content of the file, and the number of writes that it took."""
    *offsets, n_bytes = accumulate(map(len, pieces), initial=0)
    arrivals = list(zip(offsets, pieces, strict=True))
    random.Random(seed).shuffle(arrivals)

    with tempfile.NamedTemporaryFile() as file, patch.object(file, "write", wraps=file.write) as write:
        file.write(prefix)
        writer = blocks.BlockWriter(file, n_bytes)
        for offset, piece in arrivals:
            writer.write(offset, piece)
        assert sum(writer.sort_blocks()) == n_bytes

        file.seek(0)
        return file.read(), write.call_count


@given(st.lists(st.binary()), st.binary(), st.integers(1, 40), st.integers(1, 100), st.integers())
def test_every_piece_ends_up_at_its_offset(pieces, prefix, block_bytes, pending_bytes, seed):
    with patch.multiple(blocks, _BLOCK_BYTES=block_bytes, _MAX_PENDING_BYTES=pending_bytes):
        content, _ = write_shuffled(pieces, seed=seed, prefix=prefix)
    assert content == prefix + b"".join(pieces)


def test_many_small_pieces_take_few_writes(monkeypatch):
    monkeypatch.setattr(blocks, "_BLOCK_BYTES", 2**21)
    _, n_writes = write_shuffled([bytes(1000)] * 10_000)
    assert n_writes < 30
