"""data/shards.py: a directory of shards is the same dataset as their concatenation."""

import os
import resource

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from data.loader import TokenDataset, TokenError
from tests.checkpoints import run_in
from tests.data.token_formats import FORMATS, llm_c, npy, plain, write_shards
from tests.launcher import timeless

IDS = np.arange(3000)


@pytest.fixture(scope="module")
def concatenated(tmp_path_factory):
    folder = tmp_path_factory.mktemp("concatenated")
    (folder / "val.bin").write_bytes(plain(IDS[:100]))
    (folder / "train.bin").write_bytes(plain(IDS[100:]))
    return folder


@pytest.fixture
def shards(tmp_path):
    return write_shards(tmp_path / "shards", np.split(IDS, [100, 1000, 2000]))


@pytest.fixture
def few_descriptors():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))  # the default of macOS
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@given(
    cuts=st.sets(st.integers(101, 2999), max_size=14),
    form=st.sampled_from(list(FORMATS)),
    digits=st.sampled_from([1, 6]),
    sampling=st.sampled_from(["random", "epochs"]),
)
def test_shards_give_the_batches_of_one_file(tmp_path_factory, concatenated, cuts, form, digits, sampling):
    folder = write_shards(tmp_path_factory.mktemp("shards"), np.split(IDS, [100, *sorted(cuts)]), form, digits=digits)
    sharded, single = (TokenDataset(data_dir, 64, 42, sampling=sampling) for data_dir in (folder, concatenated))

    assert sharded.n_tokens == single.n_tokens
    assert torch.equal(sharded.windows("train", 7, slice(50), 50), single.windows("train", 7, slice(50), 50))
    for split in ("train", "val"):
        assert torch.equal(next(sharded.evaluation(split, None, 50))[1], next(single.evaluation(split, None, 50))[1])


def test_run_on_shards_equals_the_run_on_one_file(launcher, tmp_path):
    train, val = (np.fromfile(launcher.corpus / f"{split}.bin", "<u2") for split in ("train", "val"))
    folder = write_shards(tmp_path / "shards", [val, *np.array_split(train, 5)], "npy")
    sharded = run_in(tmp_path / "log", launcher, f"data_dir={folder}", code=0)

    assert timeless(sharded) == timeless(launcher.run(code=0))
    assert any(f"train: fineweb_train_*.npy, 5 shards, {len(train):,} tokens" in line for line in sharded.log)


@pytest.mark.usefixtures("few_descriptors")
def test_there_may_be_more_shards_than_open_files(tmp_path, concatenated):
    folder = write_shards(tmp_path / "shards", np.split(IDS, range(100, 3000, 2)))
    sharded, single = (TokenDataset(data_dir, 8, 42) for data_dir in (folder, concatenated))
    assert torch.equal(sharded.windows("train", 0, slice(500), 500), single.windows("train", 0, slice(500), 500))

    last_shard = folder / "fineweb_train_001450.bin"
    for change, act in (("changed", lambda: os.truncate(last_shard, 1024)), ("removed", last_shard.unlink)):
        act()
        with pytest.raises(TokenError, match=f"^{last_shard}: was {change} during training"):
            sharded.windows_in_order("train", 362, 1)


@pytest.mark.parametrize("scan_tokens", [3000, 30])
def test_invalid_token_id_is_reported_with_its_shard(shards, monkeypatch, scan_tokens):
    monkeypatch.setattr("data.loader._SCAN_TOKENS", scan_tokens)
    (shards / "fineweb_train_000002.bin").write_bytes(llm_c([*range(999), 5000]))
    with pytest.raises(TokenError, match=r"fineweb_train_000002\.bin: contains token id 5000"):
        TokenDataset(shards, 64, 42, vocab_size=3000).windows_in_order("train", 0, 45)


def test_identity_follows_the_contents_and_not_the_place(shards, tmp_path):
    before = TokenDataset(shards, 8, 42).identity
    moved = shards.rename(tmp_path / "moved")
    assert TokenDataset(moved, 8, 42).identity == before

    (moved / "fineweb_train_000003.bin").write_bytes(llm_c(IDS[:1000]))
    after = TokenDataset(moved, 8, 42).identity
    assert (after["train.bin"] == before["train.bin"], after["val.bin"] == before["val.bin"]) == (False, True)


@pytest.mark.parametrize(
    ("train", "val"),
    [
        ("tiny_shakespeare_train.bin", "tiny_shakespeare_val.bin"),
        ("train.npy", "validation.npy"),
        ("TRAIN-00000-of-00001.NPY", "val.bin"),
    ],
)
def test_other_names_of_splits_are_found(tmp_path, train, val):
    (tmp_path / train).write_bytes(npy(IDS[100:]))
    (tmp_path / val).write_bytes(npy(IDS[:100]))
    for ignored in (f"._{train}", f"{train}.incomplete", "test_000.bin", "gpt2_tokenizer.bin"):
        (tmp_path / ignored).write_text("no tokens")
    assert TokenDataset(tmp_path, 8, 42).n_tokens == {"train": 2900, "val": 100}


def test_description_mentions_missing_and_ignored_shards(shards):
    assert "missing" not in TokenDataset(shards, 8, 42).description
    (shards / "fineweb_train_000002.bin").unlink()
    assert "the shard after fineweb_train_000001.bin is missing" in TokenDataset(shards, 8, 42).description

    (shards / "train.bin").symlink_to("fineweb_train_000001.bin")
    dataset = TokenDataset(shards, 8, 42)
    assert "only train.bin is read" in dataset.description
    assert dataset.identity["train.bin"] == "900 tokens, SHA-256 unknown"  # as in the runs that began with this link


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("fineweb_val_000000.bin", None, r'val\.bin: no such file, and no shard there has "val" in its name; rename'),
        ("fineweb_train_000001.npy", npy(IDS), "are not shards of one dataset"),
        ("fineweb_train_000001 (1).bin", llm_c(IDS), "are not shards of one dataset"),
        ("fineweb100B_train_000004.bin", llm_c(IDS), "are not shards of one dataset"),
        ("fineweb_train_000002.bin", bytes(3024), r"000002\.bin: lacks the header that other shards"),
        ("fineweb_train_000002.bin", b"", r"000002\.bin: is empty .* download or copy it again"),
    ],
    ids=range(6),
)
def test_invalid_directory_gets_a_helpful_error(shards, name, content, message):
    if content is None:
        (shards / name).unlink()
    else:
        (shards / name).write_bytes(content)
    with pytest.raises(ValueError, match=message):
        TokenDataset(shards, 8, 42)


def test_shard_behind_a_broken_link_is_not_skipped(shards):
    (shards / "fineweb_train_000004.bin").symlink_to("purged")
    with pytest.raises(ValueError, match=r"000004\.bin is a symbolic link to \S+purged, which does not exist"):
        TokenDataset(shards, 8, 42)
