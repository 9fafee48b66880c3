"""data/corpus.py: opening token files, and helpful errors for an invalid .bin file or meta.json."""

import json
import pickle
import sys
from pathlib import Path

import numpy as np
import pytest

from data import corpus, folders
from data.corpus import describe_split, has_n_tokens, open_split
from data.loader import TokenDataset
from data.meta import read_meta
from data.tokenizer import gpt2_encoding
from data.vocabulary import OwnEncoding, keep_encoding
from scripts.evaluate import read_tokens
from tests.support.launcher import ROOT
from tests.unit.data.commands import run_main
from tests.unit.data.token_formats import FORMATS, plain, read_ids, write_shards

OLDER_META = Path(__file__).parents[2] / "files/b923e09/corpus/meta.json"
FIELDS = json.loads(OLDER_META.read_text())


def test_advice_names_a_command_that_works_where_the_user_is(monkeypatch, tmp_path):
    monkeypatch.chdir(ROOT)
    assert folders.command_to_prepare("openwebtext") == "python -m decent prepare"

    monkeypatch.chdir(ROOT / "docs")
    assert folders.command_to_prepare("sotu") == "python ../data/sotu/prepare.py"

    monkeypatch.setattr(folders, "IS_INSTALLED", True)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent))
    assert folders.command_to_prepare("sotu") == "python -m decent sotu"

    monkeypatch.setenv("PATH", str(tmp_path))  # as with pipx
    assert folders.command_to_prepare("sotu") == "decent sotu"


def test_tokens_are_little_endian(tmp_path):
    path = tmp_path / "train.bin"
    path.write_bytes(b"\1\0\0\1\xff\xff")
    assert open_split(tmp_path, "train", n_least=3)[:].tolist() == [1, 256, 65535]
    assert [has_n_tokens(path, 3), has_n_tokens(path, 2), has_n_tokens(tmp_path / "val.bin", 0)] == [True, False, False]


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("empty.bin", ".*empty"),
        ("cut.bin", ".*truncated"),
        ("short.bin", ".* 4 tokens.*train.context_length = 4"),
        ("sotu/train.bin", r".*`python -m decent sotu --out \S+/sotu`$"),
        ("a/val.bin", r".*`python -m decent prepare --input FILES --out \S+/a`"),
        ("short.bin/val.bin", "cannot be read: Not a directory$"),
    ],
)
def test_invalid_file_gets_a_helpful_error(tmp_path, monkeypatch, path, message):
    monkeypatch.setattr(corpus, "FOLDER", tmp_path / "none")  # this checkout may have such a corpus
    monkeypatch.chdir(ROOT)
    for name, n_bytes in (("empty.bin", 0), ("cut.bin", 7), ("short.bin", 8)):
        (tmp_path / name).write_bytes(bytes(n_bytes))
    with pytest.raises(ValueError, match=f"^{tmp_path / path}: {message}"):
        open_split((tmp_path / path).parent, Path(path).stem, n_least=5)


def test_missing_corpus_error_names_the_working_directory(tmp_path, monkeypatch):
    """The default folder belongs to the working directory, and the corpus may lie in the repository."""
    (tmp_path / "repository/mine").mkdir(parents=True)
    (tmp_path / "repository/mine/train.bin").touch()
    monkeypatch.setattr(corpus, "FOLDER", tmp_path / "repository")
    monkeypatch.chdir(tmp_path)
    place = f"data/mine/train.bin: no such file in the working directory {tmp_path}; "
    with pytest.raises(ValueError, match=rf"^{place}did you mean data_dir={tmp_path}/repository/mine\?$"):
        open_split(Path("data/mine"), "train", n_least=1)
    with pytest.raises(ValueError, match=f"^{place.replace('mine', 'other')}create it with `python ") as caught:
        open_split(Path("data/other"), "train", n_least=1)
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
    assert read_ids(tmp_path / "train.bin").tolist() == ids.tolist()
    dataset = TokenDataset(tmp_path, 8, seed=1, vocab_size=50257)
    assert dataset.windows("val", 0, slice(5), 5).tolist() == plain.tolist()
    with pytest.raises(ValueError, match=r"contains 1000 tokens, but one sequence .* needs 1001"):
        open_split(tmp_path, "train", n_least=1001)


def test_wide_token_ids_are_detected_after_a_header(tmp_path):
    np.arange(1000).astype("<i4").tofile(tmp_path / "a.bin")
    add_header(tmp_path / "a.bin", 20240801)
    with pytest.raises(ValueError, match=r"contains 32-bit token ids, .*np\.fromfile\(path, np\.int32, offset=1024\)"):
        read_ids(tmp_path / "a.bin")


@pytest.mark.parametrize("bits", [32, 64])
def test_wide_token_ids_are_detected(tmp_path, bits):
    ids = np.random.default_rng(0).integers(0, 2**16, 5000)
    for last, advice in ((65535, rf"convert it with .*np\.int{bits}"), (65536, "token id 65536 does not fit")):
        ids[-1] = last
        ids.astype(f"<i{bits // 8}").tofile(tmp_path / "a.bin")
        with pytest.raises(ValueError, match=rf"a\.bin: contains {bits}-bit .*{advice}"):
            read_ids(tmp_path / "a.bin")
    for tokens in (np.zeros(100), ids % 50257):
        tokens.astype("<u2").tofile(tmp_path / "a.bin")
        assert read_ids(tmp_path / "a.bin").tolist() == tokens.tolist()


@pytest.mark.parametrize("bits", [32, 64])
@pytest.mark.parametrize("last_id", [65535, 65536, -100])
def test_wide_file_is_refused_by_its_start_and_the_advice_cuts_no_later_id(tmp_path, monkeypatch, bits, last_id):
    monkeypatch.setattr("data.token_files._MAX_WIDE_IDS", 10_000)
    path = tmp_path / "a.bin"
    ids = np.append(np.arange(10_000), last_id).astype(f"<i{bits // 8}")
    ids.tofile(path)

    with pytest.raises(ValueError, match="convert it with ") as refusal:  # It has not seen the last id.
        read_ids(path)
    _, _, command = str(refusal.value).partition("convert it with ")

    if last_id == 65535:
        exec(command, {"np": np, "path": path})
        assert read_ids(path).tolist() == ids.tolist()
    else:
        with pytest.raises(AssertionError):
            exec(command, {"np": np, "path": path})
        assert path.read_bytes() == ids.tobytes()


@pytest.mark.parametrize(
    "text",
    [
        *("", "[" * 100_000),
        json.dumps(FIELDS)[:-9],
        json.dumps(FIELDS | {"vocab_size": "50257"}),
        json.dumps(FIELDS | {"train": FIELDS["train"] | {"tokens": 1e3}}),
    ],
    ids=range(5),
)
def test_invalid_meta_json_is_an_error(tmp_path, text):
    (tmp_path / "meta.json").write_text(text)
    with pytest.raises(ValueError, match=r"meta\.json: is damaged"):
        read_meta(tmp_path)


IDS = np.random.default_rng(0).integers(0, 50257, 30_000)


@pytest.mark.parametrize("text", ["[]", "{}", '{"train": 1, "val": 2}', '{"vocab_size": 50257, "tokenizer": "gpt2"}'])
@pytest.mark.parametrize("names", [("train.bin", "val.bin"), ("a_train_1.bin", "a_val_0.bin")])
def test_meta_json_of_another_program_is_ignored(tmp_path, text, names):
    (tmp_path / "meta.json").write_text(text)
    for name in names:
        (tmp_path / name).write_bytes(plain(IDS[:100] % 2))
    assert "meta.json is another program's" in TokenDataset(tmp_path, 8, seed=1).description
    assert len(read_tokens(tmp_path / names[1], "text", gpt2_encoding())[0]) == 100

    (tmp_path / "meta.pkl").write_bytes(pickle.dumps({"stoi": {"a": 0, "b": 1}}))
    assert TokenDataset(tmp_path, 8, seed=1).encoding.ids == {"a": 0, "b": 1}


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(
    ("ids", "vocab_size", "evidence"),
    [
        (IDS % 1024, 50304, "above 1023"),
        (np.minimum(IDS, 31_999), 50304, "above 31999"),
        (np.append(IDS, 50276), 50304, "id 50276"),
        (IDS % 4095, 4096, "truncated to 4096"),
    ],
    ids=["1024", "32000", "above the last", "4096"],
)
def test_ids_that_cannot_be_gpt2s_get_a_warning(tmp_path, form, ids, vocab_size, evidence):
    shards = write_shards(tmp_path / "shards", [ids, ids], form)
    [warning] = TokenDataset(shards, 8, seed=1, vocab_size=vocab_size).warnings
    assert warning.startswith(f"{shards}/fineweb_")
    assert evidence in warning


@pytest.mark.parametrize(
    ("ids", "vocab_size", "said"),
    [
        (IDS, 50304, "assuming GPT-2's"),
        (np.append(IDS % 4095, 4095), 4096, "assuming GPT-2's"),
        (IDS % 99, 99, "unknown"),
    ],
    ids=["gpt2", "gpt2-4096", "not taken for GPT-2's"],
)
def test_plausible_ids_get_only_a_remark(tmp_path, ids, vocab_size, said):
    dataset = TokenDataset(write_shards(tmp_path, [ids, ids]), 8, seed=1, vocab_size=vocab_size)
    assert said in dataset.description
    assert not dataset.warnings


def test_ids_are_compared_with_the_tokenizer_beside_them(tmp_path):
    write_shards(tmp_path, [IDS % 100] * 2)
    for n_vocab, n_warnings in ((100, 0), (99, 1)):
        keep_encoding(OwnEncoding({chr(256 + i): i for i in range(n_vocab)}), tmp_path)
        assert len(TokenDataset(tmp_path, 8, seed=1).warnings) == n_warnings


def test_zeros_at_the_end_are_refused_only_if_the_checksum_fails(tmp_path, capsys):
    ids = np.concatenate([IDS, np.zeros(9000, int)])
    for split in ("train", "val"):
        (tmp_path / f"{split}.bin").write_bytes(plain(ids))
    splits = {
        split: describe_split(tmp_path / f"{split}.bin", n_documents=1).model_dump() for split in ("train", "val")
    }
    (tmp_path / "meta.json").write_text(json.dumps(FIELDS | splits))
    readers = (
        lambda: TokenDataset(tmp_path, 8, seed=1).warnings,
        lambda: read_tokens(tmp_path / "val.bin", "text", gpt2_encoding()),
    )

    warnings, _ = (read() for read in readers)
    assert not warnings
    assert not capsys.readouterr().err

    ids[20_000:] = 0
    (tmp_path / "val.bin").write_bytes(plain(ids))
    for read in readers:
        with pytest.raises(ValueError, match=r"val\.bin: ends in zeros.*SHA-256"):
            read()


def test_tokens_of_datatrove_are_named_by_every_command(tmp_path):
    tokens = tmp_path / "00000_shuffled.ds"
    tokens.write_bytes(plain(IDS))
    (tmp_path / "00000_shuffled.ds.index").write_bytes(plain([len(IDS)], "<u8"))

    for source in (tmp_path, tokens, f"{tmp_path}/*"):
        assert "datatrove" in run_main("--input", source, "--out", tmp_path / "out", returncode=2)
    for read in (lambda: TokenDataset(tmp_path, 8, seed=1), lambda: read_tokens(tokens, "text", gpt2_encoding())):
        with pytest.raises(ValueError, match=r"datatrove.* train_000001\.bin"):
            read()

    for name in ("train_000001.bin", "val_000000.bin"):  # Follow the advice.
        (tmp_path / name).symlink_to(tokens)
    assert TokenDataset(tmp_path, 8, seed=1).n_tokens["train"] == len(IDS)
    assert open_split(tmp_path, "train", n_least=1)[:].tolist() == IDS.tolist()


@pytest.mark.parametrize(
    "sentence",
    [
        "утром мы пошли в лес и долго искали дорогу домой потому что снег засыпал все следы\n",
        "το πρωί πήγαμε στο δάσος και ψάχναμε τον δρόμο προς το σπίτι\n",
        "早上我们去了森林。找了很久回家的路。因为雪把脚印都盖住了。\n",
    ],
)
def test_gpt2s_ids_of_another_script_raise_no_doubt_but_as_low_ids_of_another_tokenizer_do(tmp_path, sentence):
    def doubt(ids):
        np.resize(np.array(ids, "<u2"), 10**6).tofile(tmp_path / "train.bin")
        return corpus.doubt_tokenizer(corpus.open_split(tmp_path, "train", n_least=1))

    ids = gpt2_encoding().encode_ordinary(sentence)
    assert doubt(ids) is None
    assert f"is above {max(ids)}" in doubt(range(max(ids) + 1))
