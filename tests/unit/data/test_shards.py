"""data/shards.py: a directory of shards is the same dataset as their concatenation."""

import os
import re
import resource

import numpy as np
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st

from data.loader import TokenDataset, TokenError
from tests.support.checkpoints import run_in
from tests.support.launcher import timeless
from tests.unit.data.token_formats import FORMATS, llm_c, npy, plain, write_shards

pytestmark = pytest.mark.extended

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
@example(cuts={2848}, form="plain", digits=1, sampling="random")  # The bytes of the last shard are all printable.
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
            sharded.make_windows("train", np.array([2896]))


@pytest.mark.parametrize("scan_tokens", [3000, 30])
def test_invalid_token_id_is_reported_with_its_shard(shards, monkeypatch, scan_tokens):
    monkeypatch.setattr("data.loader._SCAN_TOKENS", scan_tokens)
    (shards / "fineweb_train_000002.bin").write_bytes(llm_c([*range(999), 5000]))
    with pytest.raises(TokenError, match=r"fineweb_train_000002\.bin: contains token id 5000"):
        list(TokenDataset(shards, 64, 42, vocab_size=3000).evaluation("train", None, 46))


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
        ("dev_docs_train_000001.bin", "dev_docs_val_000000.bin"),
        ("c4_train_train_000001.bin", "c4_train_val_000000.bin"),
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


def test_missing_shards_are_counted(tmp_path):
    shards = write_shards(tmp_path / "shards", np.split(IDS, 10))
    assert not TokenDataset(shards, 8, 42, vocab_size=3000).warnings

    for number in (2, 5, 6):
        (shards / f"fineweb_train_00000{number}.bin").unlink()
    [warning] = TokenDataset(shards, 8, 42, vocab_size=3000).warnings
    assert warning.endswith("fineweb_train_*.bin: 3 shards are missing, the first after fineweb_train_000001.bin")


def test_shards_that_state_their_number_reveal_missing_last_ones(tmp_path):
    for name in ("val.bin", "train-00000-of-00003.bin", "train-00001-of-00003.bin"):
        (tmp_path / name).write_bytes(plain(IDS))
    [warning] = TokenDataset(tmp_path, 8, 42, vocab_size=3000).warnings
    assert "1 shard is missing" in warning


@pytest.mark.parametrize("form", FORMATS)
def test_preallocated_file_whose_download_has_stopped_gets_a_warning(tmp_path, form):
    shards = write_shards(tmp_path / "shards", [IDS, IDS, [*IDS, *[0] * 10_000], [*IDS, *[0] * 1000]], form)
    [warning] = TokenDataset(shards, 8, 42, vocab_size=3000).warnings
    assert re.search(r"fineweb_train_000002\.\w+: ends in at least 8,192 zeros", warning)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (plain(IDS) + llm_c(IDS), "contains the header of an llm.c shard"),
        (np.random.default_rng(0).random(3000, np.float32).tobytes(), "is damaged or has another tokenizer"),
    ],
    ids=["concatenated", "floats"],
)
def test_ids_beyond_the_tokenizer_are_not_blamed_on_the_model_alone(tmp_path, content, message):
    (tmp_path / "val.bin").write_bytes(plain(IDS))
    (tmp_path / "train.bin").write_bytes(content)
    with pytest.raises(TokenError, match=message):
        TokenDataset(tmp_path, 8, 42, vocab_size=50304)


@pytest.mark.parametrize(
    ("names", "data_dir", "message"),
    [
        (["a_train_1.bin", "a_val_0.bin"], "a_train_*.bin", "must be a directory: pass data_dir={}$"),
        (["a_train_1.bin", "a_val_0.bin"], "a_train_1.bin", "must be a directory: pass data_dir={}$"),
        (["a_train_1.bin.gz", "a_val_0.bin.gz"], "", r"a_train_1\.bin\.gz is compressed; unpack"),
        (["train/1.npy", "val/1.npy"], "", "{}/train has token files"),
        (["fineweb10B/a_train_1.bin", "fineweb10B/a_val_0.bin"], "", "did you mean data_dir={}/fineweb10B"),
    ],
)
def test_near_miss_of_the_directory_gets_its_own_advice(tmp_path, names, data_dir, message):
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(npy(IDS))
    with pytest.raises(ValueError, match=message.format(tmp_path)):
        TokenDataset(tmp_path / data_dir, 8, 42)


def test_description_mentions_ignored_shards(shards):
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
    with pytest.raises(ValueError, match=r"000004\.bin is a link to \S+purged, which does not exist"):
        TokenDataset(shards, 8, 42)
