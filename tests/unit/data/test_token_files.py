"""data/token_files.py: valid files give their tokens, and every reader of tokens names any other file as what it is."""

import gzip
import io
import pickle
import re

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import save

from data.loader import TokenDataset
from data.tokenizer import gpt2_encoding
from scripts.evaluate import read_tokens
from tests.unit.data.commands import run_main
from tests.unit.data.token_formats import llm_c, npy, plain, read_ids, write_shards

IDS = np.random.default_rng(0).integers(0, 50257, 1000)


def torch_file(**options):
    file = io.BytesIO()
    torch.save(torch.from_numpy(IDS), file, **options)
    return file.getvalue()


def litdata(n_items, dtype):
    offsets = 4 * (n_items + 2) + np.linspace(0, len(plain(IDS, dtype)), n_items + 1)
    return plain([n_items, *offsets], "<u4") + plain(IDS, dtype)


HEADER = bytes(range(5, 245, 6))

INVALID = {
    "litdata": (litdata(2, "<i4"), "litdata"),
    "16-bit litdata": (litdata(500, "<u2"), "litdata"),
    "lit-gpt": (b"LITPKDS" + bytes(17) + plain(IDS), "lit-gpt"),
    "32 bits after a header": (HEADER + plain(IDS, "<i4"), "32-bit"),
    "32 bits after a header of 38 bytes": (HEADER[2:] + plain(IDS, "<i4"), "32-bit"),
    "32 bits before a trailer": (plain(IDS, "<i4") + HEADER, "32-bit"),
    "32 bits after a long header": (HEADER * 500 + plain(np.tile(IDS, 9), "<i4"), "32-bit"),
    "large ids after a header": (HEADER + plain(IDS * 5, "<i4"), "32-bit"),
    "64 bits after a header": (HEADER + plain(IDS, "<i8"), "64-bit"),
    "32 bits in a uint16 npy": (npy(np.frombuffer(plain(IDS, "<i4"), "<u2")), "32-bit"),
    "truncated": (llm_c(IDS)[:-200], "truncated.* 1,000 .* 900"),
    "truncated within a token": (llm_c(IDS)[:-1], "truncated.* 1,000 .* 999"),
    "truncated header": (llm_c(IDS)[:500], "truncated.*llm.c"),
    "concatenated": (llm_c(IDS) * 2, "3,024 bytes.*concatenated"),
    "llama 3": (llm_c(IDS + 70_000, magic=20240801, version=7, dtype="<u4"), "contains 32-bit .* does not fit"),
    "another version": (llm_c(IDS, version=2), "version 2"),
    "big-endian shard": (llm_c(IDS, dtype=">u2"), "a big-endian shard"),
    "llm.c model": (llm_c(IDS, magic=20240326, version=3), "a model in llm.c's format"),
    "llm.c tokenizer": (llm_c(IDS, magic=20240328, version=2), "only llm.c can read"),
    "llm.c hellaswag": (llm_c(IDS, magic=20240522), "only llm.c can read"),
    "truncated npy": (npy(IDS)[:-200], "truncated.* 1,000 .* 900"),
    "truncated npy header": (npy(IDS)[:40], "truncated.*npy header"),
    "concatenated npy": (npy(IDS) * 2, "2,128 bytes.*concatenated"),
    "int32 npy": (npy(IDS, "<i4"), r"int32.*np\.save"),
    "uint8 npy": (npy(IDS, "u1"), "is an array of uint8"),
    "big-endian npy": (npy(IDS, ">u2"), "is an array of big-endian uint16"),
    "matrix npy": (npy(IDS.reshape(10, 100)), r"\(10, 100\)"),
    "float npy": (npy(IDS, "<f2"), "float16"),
    "pickled npy": (npy(IDS, object), "object"),
    "big-endian": (plain(IDS, ">u2"), "contains big-endian token ids"),
    "big-endian characters": (plain(IDS % 65, ">u2"), "contains big-endian token ids"),
    "gzip": (gzip.compress(llm_c(IDS)), "gzip"),
    "torch": (torch_file(), "PyTorch"),
    "old torch": (torch_file(_use_new_zipfile_serialization=False), "is a pickle file"),
    "pickle": (pickle.dumps(IDS.tolist()), "is a pickle file"),
    "safetensors": (save({"ids": IDS}), "is a safetensors file"),
    "git lfs": (b"version https://git-lfs.github.com/spec/v1\n", "a Git LFS pointer"),
    "error page": (b"<!DOCTYPE html>\n<html><body>429 Too Many Requests. Try again later.</body></html>\n", "is text"),
    "error line": (b"404: Not Found", "is text"),
}


@pytest.mark.parametrize("kind", INVALID)
def test_every_reader_names_an_invalid_file(tmp_path, kind):
    content, message = INVALID[kind]
    shard = write_shards(tmp_path / "shards", [IDS] * 3) / "fineweb_train_000002.bin"
    single = tmp_path / "train.bin"
    for path in (shard, single):
        path.write_bytes(content)

    readers = [
        (shard, lambda: TokenDataset(shard.parent, 8, 42)),
        (single, lambda: TokenDataset(tmp_path, 8, 42)),
        (single, lambda: read_ids(single)),
        (shard, lambda: read_tokens(shard, "text", gpt2_encoding())),
    ]
    for path, read in readers:
        with pytest.raises(ValueError, match=f"^{re.escape(str(path))}: .*{message}") as caught:
            read()
        assert "\n" not in str(caught.value)


def test_npy_file_needs_its_header(tmp_path):
    (tmp_path / "a.npy").write_bytes(plain(IDS))
    with pytest.raises(ValueError, match=r"a\.npy: .* \.bin"):
        read_ids(tmp_path / "a.npy")


@pytest.mark.parametrize("content", [plain(IDS), llm_c(IDS), npy(IDS), npy(IDS, version=(2, 0))], ids=range(4))
def test_the_contents_decide_the_format(tmp_path, content):
    (tmp_path / "train.bin").write_bytes(content)
    assert read_ids(tmp_path / "train.bin").tolist() == IDS.tolist()


@given(st.integers(0, 2**32), st.sampled_from([2, 65, 256, 4096, 50257, 2**16]), st.integers(64, 3000))
def test_plain_tokens_of_any_vocabulary_are_accepted(tmp_path_factory, seed, vocab_size, n_tokens):
    ids = np.random.default_rng(seed).integers(0, vocab_size, n_tokens)
    ids[0] = 0x8B1F % vocab_size  # This GPT-2 token has the bytes with which gzip starts.
    path = tmp_path_factory.mktemp("plain") / "train.bin"
    path.write_bytes(plain(ids))
    assert read_ids(path).tolist() == ids.tolist()


@pytest.mark.parametrize("form", ["llm.c", "npy"])
@pytest.mark.parametrize("pattern", ["", "/*"])
def test_preparation_says_that_shards_need_none(tmp_path, form, pattern):
    shards = write_shards(tmp_path / "shards", [IDS] * 3, form)
    said = run_main("--input", f"{shards}{pattern}", "--out", tmp_path / "out", "--num-proc=1", returncode=2)
    assert re.search("shard.* no preparation.* data_dir", said)


def test_linking_is_not_advised_for_chunks_of_litdata(tmp_path):
    (tmp_path / "train").mkdir()
    (tmp_path / "train/chunk-0-0.bin").write_bytes(litdata(2, "<i4"))
    with pytest.raises(ValueError, match=r"train/chunk-0-0\.bin: .*litdata"):
        TokenDataset(tmp_path, 8, 42)


def test_characters_between_spaces_are_not_taken_for_wide_ids(tmp_path):
    (tmp_path / "a.bin").write_bytes(plain([[1, 2 + digit] for digit in IDS % 10]))
    assert len(read_ids(tmp_path / "a.bin")) == 2000


def test_padded_sequences_are_not_taken_for_wide_ids(tmp_path):
    for length in (1, 2, 7, 60):
        padded = np.zeros((15, 64), int)
        padded[:, :length] = IDS[: 15 * length].reshape(15, length)
        (tmp_path / "a.bin").write_bytes(plain([*IDS[:2], *padded.ravel()]))
        assert len(read_ids(tmp_path / "a.bin")) == 962
