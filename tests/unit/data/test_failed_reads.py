"""Datasets on a file system whose reads fail."""

import errno
import os
from itertools import count

import numpy as np
import pytest

from data.corpus import open_split
from data.loader import TokenDataset
from data.vocabulary import OwnEncoding, keep_encoding
from decent.files import reading
from tests.support.faults.reads import NthRead, failing_reads
from tests.unit.data.commands import run_main
from tests.unit.data.token_formats import write_shards

IDS = np.arange(3000)
PREADV = os.preadv


@pytest.fixture
def shards(tmp_path):
    return write_shards(tmp_path / "shards", np.split(IDS, [100, 1000, 2000]))


@pytest.fixture
def reader(shards, monkeypatch):
    monkeypatch.setattr(reading, "RETRY_PAUSES_S", (0, 0, 0))
    return open_split(shards, "train", n_least=1)


def fail_preadv(monkeypatch, should_fail):
    """Make os.preadv fail if should_fail(descriptor) says so."""

    def preadv(descriptor, *args):
        if should_fail(descriptor):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return PREADV(descriptor, *args)

    monkeypatch.setattr(os, "preadv", preadv)


def test_read_is_repeated_after_a_passing_error(reader, monkeypatch):
    calls = count()
    fail_preadv(monkeypatch, lambda _: next(calls) < 5)
    assert np.array_equal(reader[:], IDS[100:])


def test_stale_descriptor_is_replaced_once(reader, monkeypatch):
    """A descriptor that has been opened again has lost its position, which marks the stale ones here."""
    for descriptor in reader._descriptors:
        os.lseek(descriptor, 1, os.SEEK_SET)
    failures = []

    def is_stale(descriptor):
        failures.append(os.lseek(descriptor, 0, os.SEEK_CUR) == 1)
        return failures[-1]

    fail_preadv(monkeypatch, is_stale)
    for _ in range(2):
        assert np.array_equal(reader[:], IDS[100:])
    assert sum(failures) == len(reader.files)


def test_short_read_is_no_truncated_file(reader, monkeypatch):
    monkeypatch.setattr(os, "preadv", lambda descriptor, buffers, offset: PREADV(descriptor, [buffers[0][:7]], offset))
    assert np.array_equal(reader[:], IDS[100:])


def test_lasting_error_names_the_file(reader, monkeypatch):
    fail_preadv(monkeypatch, lambda _: True)
    with pytest.raises(OSError, match=f"Input/output error: '{reader.paths[1]}'"):
        reader[1000:1010]


def test_no_failed_read_changes_the_dataset_or_its_tokenizer(shards):
    keep_encoding(OwnEncoding({f"t{number}": number for number in range(len(IDS))}), shards)
    expected = TokenDataset(shards, context_length=8, seed=0)

    for n in count():
        fault = NthRead(n, shards)
        with failing_reads(fault):
            dataset = TokenDataset(shards, context_length=8, seed=0)

        assert (dataset.identity, dataset.encoding.name) == (expected.identity, expected.encoding.name), fault.struck
        if not fault.struck:
            break
    assert n > 10


@pytest.mark.extended
def test_failed_listing_of_its_parts_does_not_empty_a_prepared_dataset(tmp_path):
    (tmp_path / "text.txt").write_text("".join(f"This is line {number}.\n" for number in range(5000)))
    arguments = ("--input", tmp_path / "text.txt", "--lines", "--num-proc", 1, "--out")
    run_main(*arguments, tmp_path / "a")

    listed = set()

    def is_first_listing(operation, path):
        is_new = operation == "list" and "/.prepare/" in path and path not in listed
        if is_new:
            listed.add(path)
        return is_new

    with failing_reads(is_first_listing):
        run_main(*arguments, tmp_path / "b")
    assert listed
    assert (tmp_path / "b/train.bin").read_bytes() == (tmp_path / "a/train.bin").read_bytes()
