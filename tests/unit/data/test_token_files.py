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

from data.corpus import open_tokens
from data.loader import TokenDataset
from data.tokenizer import gpt2_encoding
from scripts.evaluate import read_tokens
from tests.unit.data.commands import run_main
from tests.unit.data.token_formats import llm_c, npy, plain, write_shards

IDS = np.random.default_rng(0).integers(0, 50257, 1000)


def torch_file(**options):
    file = io.BytesIO()
    torch.save(torch.from_numpy(IDS), file, **options)
    return file.getvalue()


INVALID = {
    "truncated": (llm_c(IDS)[:-200], "is truncated: its header says 1,000 tokens, but it contains 900"),
    "truncated within a token": (llm_c(IDS)[:-1], "is truncated: its header says 1,000 tokens, but it contains 999"),
    "truncated header": (llm_c(IDS)[:500], "is truncated within its llm.c header"),
    "concatenated": (llm_c(IDS) * 2, "has 3,024 bytes after the 1,000 tokens .* concatenated"),
    "llama 3": (llm_c(IDS + 70_000, magic=20240801, version=7, dtype="<u4"), "contains 32-bit .* does not fit"),
    "another version": (llm_c(IDS, version=2), "has version 2 of llm.c's format"),
    "big-endian shard": (llm_c(IDS, dtype=">u2"), "a big-endian shard"),
    "llm.c model": (llm_c(IDS, magic=20240326, version=3), "a model in llm.c's format"),
    "llm.c tokenizer": (llm_c(IDS, magic=20240328, version=2), "a tokenizer, training state or benchmark"),
    "llm.c hellaswag": (llm_c(IDS, magic=20240522), "a tokenizer, training state or benchmark"),
    "truncated npy": (npy(IDS)[:-200], "is truncated: its header says 1,000 tokens, but it contains 900"),
    "truncated npy header": (npy(IDS)[:40], "is truncated or damaged within its .npy header"),
    "concatenated npy": (npy(IDS) * 2, "has 2,128 bytes after the 1,000 tokens .* concatenated"),
    "int32 npy": (npy(IDS, "<i4"), r"is an array of int32 with shape \(1000,\), .* convert it with"),
    "uint8 npy": (npy(IDS, "u1"), "is an array of uint8"),
    "big-endian npy": (npy(IDS, ">u2"), "is an array of big-endian uint16"),
    "matrix npy": (npy(IDS.reshape(10, 100)), r"with shape \(10, 100\), but tokens must be a flat array"),
    "float npy": (npy(IDS, "<f2"), "is a NumPy array of float16, not of token ids"),
    "pickled npy": (npy(IDS, object), "is a NumPy array of object, not of token ids"),
    "big-endian": (plain(IDS, ">u2"), "contains big-endian token ids"),
    "big-endian characters": (plain(IDS % 65, ">u2"), "contains big-endian token ids"),
    "gzip": (gzip.compress(llm_c(IDS)), "is a gzip file, not a token file; unpack it"),
    "torch": (torch_file(), "is a zip archive, a .npz file or a PyTorch file"),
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
        (single, lambda: open_tokens(single, 1)),
        (shard, lambda: read_tokens(shard, "text", gpt2_encoding())),
    ]
    for path, read in readers:
        with pytest.raises(ValueError, match=f"^{re.escape(str(path))}: .*{message}") as caught:
            read()
        assert "\n" not in str(caught.value)


def test_npy_file_needs_its_header(tmp_path):
    (tmp_path / "a.npy").write_bytes(plain(IDS))
    with pytest.raises(ValueError, match=r"lacks the header of a \.npy file; .* rename it to \.bin"):
        open_tokens(tmp_path / "a.npy", 1)


@pytest.mark.parametrize("content", [plain(IDS), llm_c(IDS), npy(IDS), npy(IDS, version=(2, 0))], ids=range(4))
def test_the_contents_decide_the_format(tmp_path, content):
    (tmp_path / "train.bin").write_bytes(content)
    assert open_tokens(tmp_path / "train.bin", 1).tolist() == IDS.tolist()


@given(st.integers(0, 2**32), st.sampled_from([2, 65, 256, 4096, 50257, 2**16]), st.integers(64, 3000))
def test_plain_tokens_of_any_vocabulary_are_accepted(tmp_path_factory, seed, vocab_size, n_tokens):
    ids = np.random.default_rng(seed).integers(0, vocab_size, n_tokens)
    ids[0] = 0x8B1F % vocab_size  # This GPT-2 token has the bytes with which gzip starts.
    path = tmp_path_factory.mktemp("plain") / "train.bin"
    path.write_bytes(plain(ids))
    assert open_tokens(path, 1).tolist() == ids.tolist()


@pytest.mark.parametrize("form", ["llm.c", "npy"])
@pytest.mark.parametrize("pattern", ["", "/*"])
def test_preparation_says_that_shards_need_none(tmp_path, form, pattern):
    shards = write_shards(tmp_path / "shards", [IDS] * 3, form)
    said = run_main("--input", f"{shards}{pattern}", "--out", tmp_path / "out", "--num-proc=1", returncode=2)
    assert re.search("shard.* no preparation.* data_dir", said)
