"""With few long documents, validation gets the tail of one, close to the requested size, not blank."""

import os

import numpy as np
import pytest

from data.prepare.pipeline import Job, prepare
from data.prepare.sources import local_files
from data.prepare.split import cut_text, n_tokens_to_cut
from data.tokenizer import gpt2_encoding
from tests.unit.data.commands import run_main

pytestmark = pytest.mark.extended


def split(folder, texts, val_fraction=None):
    """Return the text to train on and the text to validate on."""
    for i, text in enumerate(texts):
        (folder / f"{i}.txt").write_text(text)
    prepare(Job(local_files([f"{folder}/*.txt"], "text"), 1, val_fraction=val_fraction), folder / "out")
    train, val = (np.fromfile(folder / f"out/{name}.bin", "<u2").tolist() for name in ("train", "val"))
    return gpt2_encoding().decode(train), gpt2_encoding().decode(val)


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
