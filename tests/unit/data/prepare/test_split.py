"""data/prepare/split.py: validation gets the documents that their text selects, or the tail of a long one."""

import json
import os
from unittest.mock import patch

import numpy as np
import pytest

from data.prepare.pipeline import Job, prepare
from data.prepare.sources import local_files
from data.prepare.split import cut_text, n_tokens_to_cut, select_by_text, shuffle
from data.tokenizer import MARKER, gpt2_encoding
from tests.unit.data.commands import run_main

pytestmark = pytest.mark.extended


def split(folder, texts, val_fraction=None):
    """Return the text to train on and the text to validate on."""
    for i, text in enumerate(texts):
        (folder / f"{i}.txt").write_text(text)
    prepare(Job(local_files([f"{folder}/*.txt"], "text"), 1, val_fraction=val_fraction), folder / "out")
    train, val = (np.fromfile(folder / f"out/{name}.bin", "<u2").tolist() for name in ("train", "val"))
    return gpt2_encoding().decode(train), gpt2_encoding().decode(val)


def hold_out(folder, texts, **options):
    """Return the documents to train on and those to validate on."""
    (folder / "a.jsonl").write_text("".join(json.dumps(text) + "\n" for text in texts))
    job = Job(local_files([f"{folder}/a.jsonl"], "text"), 1, **options)
    prepare(job, folder / "out")
    tokens = (np.fromfile(folder / f"out/{name}.bin", "<u2").tolist() for name in ("train", "val"))
    return [job.encoding.decode(ids).split(MARKER)[:-1] for ids in tokens]


def draw_documents(rng, n, longest=200):
    """Return the lengths and the checksums of some documents."""
    return rng.integers(1, longest + 1, n, np.uint32), rng.integers(2**32, size=n, dtype=np.uint32)


NOTES = [f"Note {i} is about the weather." for i in range(300)]


def test_text_decides_the_split_and_not_its_position_or_its_tokens(tmp_path):
    train, val = hold_out(tmp_path, NOTES[:200])
    assert sorted(train + val) == sorted(NOTES[:200])
    assert 10 <= len(val) <= 30

    _, val_in_other_tokens = hold_out(tmp_path, NOTES[:200], encoding=gpt2_encoding(4096))
    assert val_in_other_tokens == val

    grown = [*reversed(NOTES), *NOTES]
    later_train, later_val = hold_out(tmp_path, grown)
    assert sorted(later_train + later_val) == sorted(grown)
    assert set(later_val).isdisjoint(train + later_train)


def test_document_that_is_read_in_parts_has_the_split_of_the_whole(tmp_path):
    texts = [note * 5 for note in NOTES[:100]]
    _, val = hold_out(tmp_path, texts)
    with patch("data.prepare.documents.PART", 50), patch("data.prepare.documents.cut_long", list):
        _, val_from_parts = split(tmp_path, [MARKER.join(texts)])
    assert val_from_parts.split(MARKER)[:-1] == val


@pytest.mark.parametrize("seed", range(20))
def test_added_text_moves_no_document_into_validation(seed):
    rng = np.random.default_rng(seed)
    lengths, checksums = draw_documents(rng, 20_000)
    documents = np.concatenate([np.arange(20), rng.zipf(1.2, 50_000) % 20_000])  # Some have very many copies.

    trained = set()
    for n in (20, 30, 100, 1000, 3000, 10_000, 50_000):
        present = documents[:n]
        is_val = select_by_text(lengths[present], checksums[present])
        trained |= set(present[~is_val].tolist())
        assert is_val.any()
        assert trained.isdisjoint(present[is_val].tolist())


@pytest.mark.parametrize(
    ("n", "longest", "n_copies"), [(50, 200, 1), (1000, 200, 1), (10_000, 200, 1), (100_000, 5000, 1), (3000, 200, 3)]
)
def test_validation_has_the_size_of_a_random_split_on_average(n, longest, n_copies):
    rng = np.random.default_rng(0)
    n_by_text = n_at_random = 0
    for _ in range(50):
        lengths, checksums = (np.repeat(values, n_copies) for values in draw_documents(rng, n, longest))
        n_by_text += select_by_text(lengths, checksums).sum()
        n_at_random += shuffle(lengths, None)[1]
    assert n_by_text == pytest.approx(n_at_random, rel=0.15)


@pytest.mark.parametrize("n", [300, 30_000])
def test_document_with_very_many_copies_neither_swells_nor_empties_validation(n):
    lengths, checksums = draw_documents(np.random.default_rng(0), n)
    is_val = select_by_text(lengths, checksums)

    with_copies = np.concatenate([np.arange(n), np.full(5000, checksums.argmin())])
    is_still_val = select_by_text(lengths[with_copies], checksums[with_copies])
    assert not is_still_val[n:].any()
    assert 0.8 * is_val.sum() < is_still_val.sum() < is_val.sum()


def test_documents_that_all_have_many_copies_are_held_out_whole(tmp_path):
    train, val = hold_out(tmp_path, NOTES[:100] * 25)
    assert set(val).isdisjoint(train)
    assert 100 <= len(val) <= 400


@pytest.mark.parametrize("texts", [["A note."] * 1000, ["A café."] * 9 + ["text"], ["a", "a"]])
def test_equal_documents_leave_most_text_for_training(tmp_path, texts):
    train, val = hold_out(tmp_path, texts)
    assert len(val) == max(1, len(texts) // 10)
    assert sorted(filter(None, train + val)) == sorted(texts)


@pytest.mark.linux
def test_full_disk_is_named(tmp_path):
    np.array(gpt2_encoding().encode("A line.\n" * 99), "<u2").tofile(tmp_path / "train.bin")
    (tmp_path / "val.bin").symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space left on device"):
        cut_text(tmp_path, 20, gpt2_encoding())


LINES = "".join(f"Line {i} of a novel in which somebody walks.\n" for i in range(3000))


@pytest.mark.parametrize(
    ("text", "end"),
    [
        (LINES, "\n"),
        ("A title\n" + "word " * 30_000, "word"),
        ("word " * 30_000, "word"),
        ("한국의수도는서울이다" * 3000, ("한", "국", "의", "수", "도", "는", "서", "울", "이", "다")),  # a whole letter
    ],
    ids=["lines", "title", "one line", "no space"],
)
def test_a_long_text_is_cut_near_its_share(tmp_path, text, end):
    train, val = split(tmp_path, [text], 0.1)
    assert train + val == f"<|endoftext|>{text}<|endoftext|>"
    assert 0.09 < len(val) / len(text) < 0.11
    assert train.endswith(end)


@pytest.mark.parametrize("n", [2, 3, 5])
@pytest.mark.parametrize("fraction", [None, 0.03])
def test_only_one_of_few_long_documents_is_cut(tmp_path, n, fraction):
    texts = [LINES.replace("novel", str(i)) for i in range(n)]
    train, val = split(tmp_path, texts, fraction)
    assert len(val) / (len(train) + len(val)) < (fraction or 0.1) + 0.005
    assert sum(text in train for text in texts) == n - 1
    assert train.count("<|endoftext|>") == n - 1


def test_blank_texts_and_ends_are_not_validated_on(tmp_path):
    for texts in ([LINES + "\n" * 50_000], [LINES, "\n \n"], ["", LINES], ["\n", " ", "", LINES]):
        for old in tmp_path.glob("*.txt"):
            old.unlink()
        train, val = split(tmp_path, texts)
        assert "novel" in val
        assert "novel" in train


@pytest.mark.parametrize(("n_tokens", "n_val"), [(10**8, 50_000), (10**6, 20_000), (10**5, 10_000)])
def test_default_validation_size_of_a_single_document(tmp_path, n_tokens, n_val):
    for name, n in (("val", n_tokens), ("train", 0)):
        (tmp_path / f"{name}.bin").touch()
        os.truncate(tmp_path / f"{name}.bin", 2 * n)
    assert n_tokens_to_cut(tmp_path, None, gpt2_encoding()) == n_val


def test_replacing_a_dataset_warns_unless_its_validation_split_is_fixed(tmp_path):
    def list_warnings(n_documents, *options):
        (tmp_path / "text.txt").write_text("".join(LINES.splitlines(keepends=True)[:n_documents]))
        output = run_main("--input", "text.txt", "--lines", "--out", "out", "--num-proc=1", *options, cwd=tmp_path)
        return [line for line in output.splitlines() if line.startswith("warning")]

    assert not list_warnings(200)
    assert not list_warnings(200)  # The file is newer, but its text is the same.
    [warning] = list_warnings(220)
    assert "new run from the original model" in warning
    assert "--val" in warning

    assert list_warnings(220, "--val-fraction=0.3")

    (tmp_path / "held-out.txt").write_text("Another text.")
    [warning] = list_warnings(230, "--val", "held-out.txt")
    assert "never training input" in warning
    assert not list_warnings(250, "--val", "held-out.txt")
