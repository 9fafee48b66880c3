"""data/corpus.py: opening token files, and helpful errors for an invalid .bin file or meta.json."""

import json
from pathlib import Path

import numpy as np
import pytest

from data import corpus
from data.corpus import has_n_tokens, open_tokens
from data.loader import TokenDataset
from data.meta import read_meta

OLDER_META = Path(__file__).parents[2] / "files/b923e09/corpus/meta.json"
FIELDS = json.loads(OLDER_META.read_text())


def test_tokens_are_little_endian_and_read_only(tmp_path):
    path = tmp_path / "train.bin"
    path.write_bytes(b"\1\0\0\1\xff\xff")
    tokens = open_tokens(path, 3)
    assert tokens.tolist() == [1, 256, 65535]
    assert type(tokens) is np.ndarray
    assert not tokens.flags.writeable
    assert [has_n_tokens(path, 3), has_n_tokens(path, 2), has_n_tokens(tmp_path / "val.bin", 0)] == [True, False, False]


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("empty.bin", "is empty or truncated within a 2-byte token; remove it and create it with"),
        ("cut.bin", "is empty or truncated within a 2-byte token; remove it and create it with"),
        ("short.bin", "contains 4 tokens, but one sequence with train.context_length = 4 needs 5; lower the context"),
        ("sotu/train.bin", r"no such file; create it with `python data/sotu/prepare.py --out \S+/sotu`$"),
        ("a/val.bin", r"no such file; create it with `python data/openwebtext/prepare.py --input FILES --out \S+/a`,"),
        ("short.bin/val.bin", "cannot be read: Not a directory$"),
    ],
)
def test_invalid_file_gets_a_helpful_error(tmp_path, monkeypatch, path, message):
    monkeypatch.setattr(corpus, "FOLDER", tmp_path / "none")  # this checkout may have such a corpus
    for name, n_bytes in (("empty.bin", 0), ("cut.bin", 7), ("short.bin", 8)):
        (tmp_path / name).write_bytes(bytes(n_bytes))
    with pytest.raises(ValueError, match=f"^{tmp_path / path}: {message}"):
        open_tokens(tmp_path / path, 5)


def test_missing_corpus_error_names_the_working_directory(tmp_path, monkeypatch):
    """The default folder belongs to the working directory, and the corpus may lie in the repository."""
    (tmp_path / "repository/mine").mkdir(parents=True)
    (tmp_path / "repository/mine/train.bin").touch()
    monkeypatch.setattr(corpus, "FOLDER", tmp_path / "repository")
    monkeypatch.chdir(tmp_path)
    place = f"data/mine/train.bin: no such file in the working directory {tmp_path}; "
    with pytest.raises(ValueError, match=rf"^{place}did you mean data_dir={tmp_path}/repository/mine\?$"):
        open_tokens("data/mine/train.bin", 1)
    with pytest.raises(ValueError, match=f"^{place.replace('mine', 'other')}create it with `python ") as caught:
        open_tokens("data/other/train.bin", 1)
    assert Path(str(caught.value).split("`")[1].split()[1]).is_file()  # the command works here


def add_header(path, magic=20240520):
    """Write what llm.c and modded-nanogpt have before the tokens: 256 numbers of 32 bits."""
    header = np.zeros(256, "<i4")
    header[:3] = magic, 1, path.stat().st_size // 2
    path.write_bytes(header.tobytes() + path.read_bytes())


def test_llm_c_header_is_skipped(tmp_path):
    ids = np.random.default_rng(0).integers(0, 50257, 1000)
    for split in ("train", "val"):
        ids.astype("<u2").tofile(tmp_path / f"{split}.bin")
    plain = TokenDataset(tmp_path, 8, seed=1).windows("val", 0, slice(5), 5)
    for split in ("train", "val"):
        add_header(tmp_path / f"{split}.bin")
    assert open_tokens(tmp_path / "train.bin", 5).tolist() == ids.tolist()
    dataset = TokenDataset(tmp_path, 8, seed=1, vocab_size=50257)
    assert dataset.windows("val", 0, slice(5), 5).tolist() == plain.tolist()
    with pytest.raises(ValueError, match=r"contains 1000 tokens, but one sequence .* needs 1001"):
        open_tokens(tmp_path / "train.bin", 1001)


def test_wide_token_ids_are_detected_after_a_header(tmp_path):
    np.arange(1000).astype("<i4").tofile(tmp_path / "a.bin")
    add_header(tmp_path / "a.bin", 20240801)
    with pytest.raises(ValueError, match=r"contains 32-bit token ids, .*np\.fromfile\(path, np\.int32, offset=1024\)"):
        open_tokens(tmp_path / "a.bin", 5)


@pytest.mark.parametrize("bits", [32, 64])
def test_wide_token_ids_are_detected(tmp_path, bits):
    ids = np.random.default_rng(0).integers(0, 2**16, 5000)
    for last, advice in ((65535, rf"convert it with .*np\.int{bits}"), (65536, "token id 65536 does not fit")):
        ids[-1] = last
        ids.astype(f"<i{bits // 8}").tofile(tmp_path / "a.bin")
        with pytest.raises(ValueError, match=rf"a\.bin: contains {bits}-bit token ids, but only 16-bit .*; {advice}"):
            open_tokens(tmp_path / "a.bin", 5)
    for tokens in (np.zeros(100), ids % 50257):
        tokens.astype("<u2").tofile(tmp_path / "a.bin")
        assert open_tokens(tmp_path / "a.bin", 5).tolist() == tokens.tolist()


@pytest.mark.parametrize(
    "text",
    [
        *("", "[]", "{}", '{"train": 1, "val": 2}', "[" * 100_000),
        json.dumps(FIELDS)[:-9],
        json.dumps(FIELDS | {"vocab_size": "50257"}),
        json.dumps(FIELDS | {"train": FIELDS["train"] | {"tokens": 1e3}}),
    ],
    ids=range(8),
)
def test_invalid_meta_json_is_an_error(tmp_path, text):
    (tmp_path / "meta.json").write_text(text)
    with pytest.raises(ValueError, match=r"meta\.json: is damaged or belongs to another program"):
        read_meta(tmp_path)
