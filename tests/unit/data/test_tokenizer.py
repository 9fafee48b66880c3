"""data/tokenizer.py: any text gets exactly GPT-2's token ids, and merges.txt is verified."""

from unittest.mock import Mock

import pytest
import tiktoken_ext.openai_public
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tiktoken.load import data_gym_to_mergeable_bpe_ranks

from data import tokenizer
from data.tokenizer import PATTERN, encode, gpt2_encoding, gpt2_merges
from decent.files.hub import download_model

HOSTILE = {
    "empty": "",
    "megabyte without a space": "abcdefgh" * 125_000,
    "digits": "0123456789" * 100_000,
    "spaces to the end": " " * 1_200_000,
    "line breaks": "\n" * 100_000 + "x",
    "whitespace of all kinds": "\t\n\x0b\x0c\r \x85\xa0\u1680\u2003\u2028\u2029\u202f\u205f\u3000\x1c\x1f" * 500 + "x",
    "special tokens": "a<|endoftext|> <|endoftext|>\n<|endofprompt|><|fim_prefix|>",
    "half a pair": "a \ud800 b",
    "a pair in halves": "\ud83d\ude00 and \udfff",
    "control characters": "".join(map(chr, range(32))) * 50,
    "contractions": "'s't're've'm'll'd'S'T''s don't'",
    "emoji": "👩‍👩‍👧‍👦🏳️‍🌈" * 1000,
}


def test_the_vocabulary_is_gpt2s(monkeypatch):
    monkeypatch.setenv("TIKTOKEN_CACHE_DIR", "")
    folder = download_model(tokenizer.GPT2, ["merges.txt", "vocab.json"])
    files = str(folder / "merges.txt"), str(folder / "vocab.json")
    assert tokenizer.gpt2_ranks() == data_gym_to_mergeable_bpe_ranks(*files)
    assert tiktoken_ext.openai_public.r50k_pat_str == PATTERN
    assert (gpt2_encoding().n_vocab, gpt2_encoding().eot_token) == (50257, 50256)


@pytest.mark.extended
@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_text_has_the_ids_of_encode_ordinary(name):
    assert encode(HOSTILE[name]).tolist() == gpt2_encoding().encode_ordinary(HOSTILE[name])


@pytest.mark.extended
def test_long_whitespace_runs_are_split_at_token_boundaries():
    for n, end in [(600_000, " x"), (600_000, "\nx"), (600_000, "x")]:  # on these it does not yet
        text = "a" + " " * n + end
        assert encode(text).tolist() == gpt2_encoding().encode_ordinary(text)
    parts = ["a", " " * 1_100_000, " x", "\n" * 1_100_000, "\n", "y "]  # as a whole they overflow its stack
    expected = [token for part in parts for token in gpt2_encoding().encode_ordinary(part)]
    assert encode("".join(parts)).tolist() == expected


@pytest.mark.extended
@settings(max_examples=300)
@given(st.text())
@example("\u0c5c's")
def test_any_text_has_the_ids_of_encode_ordinary(text):
    assert encode(text).tolist() == gpt2_encoding().encode_ordinary(text)


def test_without_the_hub_one_line_says_which_file_to_put_where(tmp_path, monkeypatch):
    merges = gpt2_merges()
    monkeypatch.setattr("huggingface_hub.HfApi.model_info", Mock(side_effect=OSError("No\nroute to host")))
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    place = tmp_path / "merges.txt"
    with pytest.raises(ValueError, match=rf"gpt2: .*No route to host.*; copy its merges\.txt to {place}$"):
        gpt2_merges()
    place.write_bytes(merges)
    assert gpt2_merges() == merges
    place.write_bytes(merges[:1000])
    with pytest.raises(ValueError, match=r"merges\.txt: .*openai-community/gpt2"):
        gpt2_merges()


def test_truncated_tokenizer_encodes_with_tiktoken_as_its_stored_form_does(monkeypatch):
    encoding = tokenizer.gpt2_as_own_encoding(1024)
    text = "It's 2026.\n\n  The union<|endoftext|> is naïve 日本 "
    expected = encoding.encode_ordinary(text)

    monkeypatch.setattr(encoding, "encode_ordinary", None)  # That is the tokenizers library.
    assert tokenizer.encode_marked(encoding, text, is_whole=False).tolist() == expected
