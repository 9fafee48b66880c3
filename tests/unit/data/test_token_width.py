"""Ids of another width than 16 bits are named as such, with a conversion that works."""

import re

import numpy as np
import pytest
from tokenizers import Tokenizer, models

from data.loader import TokenDataset, WindowDataset
from data.vocabulary import read_encoding
from scripts.evaluate import read_tokens
from tests.unit.data.token_formats import npy, plain, read_ids

RANDOM = np.random.default_rng(0).integers(2**20, size=2000)


def write_dataset(directory, content, n_vocab):
    """Write a dataset whose val.bin has this content, and return that file."""
    Tokenizer(models.WordLevel({str(i): i for i in range(n_vocab)})).save(str(directory / "tokenizer.json"))
    (directory / "train.bin").write_bytes(plain(RANDOM % n_vocab))
    (directory / "val.bin").write_bytes(content)
    return directory / "val.bin"


def assert_conversion_works(message, path, ids):
    assert message.startswith(f"{path}: ")
    exec(re.search(r"(ids = )?np\.fromfile.*tofile\(path\)", message)[0], {"np": np, "path": path})

    dataset = TokenDataset(path.parent, 8, 0)
    assert read_ids(path).tolist() == ids.tolist()
    assert not dataset.warnings


@pytest.mark.parametrize(("bits", "n_vocab"), [(32, 2), (32, 4), (64, 2), (64, 5), (8, 4), (8, 32), (8, 256)])
def test_other_width_trains_with_one_warning(tmp_path, bits, n_vocab):
    ids = RANDOM % n_vocab
    path = write_dataset(tmp_path, plain(ids, f"<u{bits // 8}"), n_vocab)
    [warning] = TokenDataset(tmp_path, 8, 0).warnings
    assert f"{bits}-bit" in warning
    assert_conversion_works(warning, path, ids)


@pytest.mark.parametrize("n_ids", [1000, 1001])
def test_refusals_of_8_bit_ids_name_the_width(tmp_path, n_ids):
    ids = RANDOM[:n_ids] % 32
    path = write_dataset(tmp_path, plain(ids, "u1"), 32)
    with pytest.raises(ValueError, match="8-bit"):
        read_tokens(path, "text", read_encoding(tmp_path))
    with pytest.raises(ValueError, match="8-bit") as caught:
        TokenDataset(tmp_path, 8, 0, vocab_size=32)
    assert_conversion_works(str(caught.value), path, ids)


def test_evaluate_warns_of_wide_ids_after_a_long_run_of_zeros(tmp_path, capsys):
    path = write_dataset(tmp_path, plain([*[0] * 5000, *np.tile(RANDOM % 4, 4)], "<i4"), 4)
    read_tokens(path, "text", read_encoding(tmp_path))
    assert capsys.readouterr().err.count("32-bit") == 1


@pytest.mark.parametrize(("n_vocab", "n_warnings"), [(2**16, 0), (2**16 + 1, 1)])
def test_tokenizer_beyond_16_bits_gets_a_warning(tmp_path, n_vocab, n_warnings):
    write_dataset(tmp_path, plain(RANDOM), n_vocab)
    assert ["wrapped" in warning for warning in TokenDataset(tmp_path, 8, 0).warnings] == [True] * n_warnings


@pytest.mark.parametrize(
    "content",
    [
        plain(RANDOM % 2),
        plain(RANDOM % 100 == 0),
        plain([1, 0, 0, 0, 0, 0, 0, 0] * 200),
        plain([[1 + bit, 3] for bit in RANDOM % 2]),
        npy([1, 0, 2, 0] * 200),
    ],
    ids=["bits", "sparse", "padded", "separated", "with a header"],
)
def test_ordinary_file_gets_no_warning(tmp_path, content):
    write_dataset(tmp_path, content, 4)
    assert not TokenDataset(tmp_path, 8, 0, vocab_size=4).warnings


class Constant(WindowDataset):
    def make_windows(self, split, numbers):
        return np.full((len(numbers), 3), 100_257 % self.vocab_size)


def test_own_dataset_keeps_its_large_ids_and_its_recorded_identity():
    dataset = Constant(2, 0, vocab_size=100_277)
    x, y = dataset.batch("train", 0, slice(1), 1)
    assert x.tolist() == y.tolist() == [[100_257] * 2]
    assert dataset.identity == Constant(2, 0, vocab_size=2**16).identity

    [(x, y)] = dataset.evaluation("val", 1, rows=2)
    assert x.tolist() == [[100_257] * 2] * 2
    assert y.tolist() == [[100_257] * 2, [-100] * 2]
