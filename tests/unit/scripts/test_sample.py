"""scripts/sample.py on a small untrained model."""

import io
import sys
from contextlib import redirect_stdout

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st

from data.tokenizer import gpt2_encoding
from data.vocabulary import OwnEncoding, read_encoding
from scripts import sample
from tests.support.models import llama_2_tokenizer, save_model
from tests.support.vocabularies import KINDS

pytestmark = pytest.mark.extended

CHARACTERS = " \n.ar\u00ef\u65e5\u672c\u997a\ud55c\U0001f600\U0001f60a\u200d\ufffd"


def test_seed_determines_the_continuation_of_the_prompt(tmp_path, capsys):
    save_model(tmp_path / "best_model.pth")
    outputs = []
    for n_samples in ("1", "2"):
        options = ["--prompt", "Fellow", "--tokens", "20", "--top-k", "60000", "--num-samples", n_samples]
        assert sample.main([str(tmp_path), *options]) == 0
        outputs.append(capsys.readouterr().out)
    first, second = outputs[1].split("\n---\n")
    assert outputs[0] == first
    assert first != second
    assert first.startswith("Fellow")
    assert len(first) > len("Fellow") + 20


@pytest.mark.parametrize(
    ("options", "text", "n_more", "expected"),
    [
        ([], "\U0001f600 \u65e5!", 1, "\U0001f600 \u65e5!\ufffd"),  # The last character is incomplete.
        (["--stop"], " rains<|endoftext|> again", 0, " rains"),
        ([], " rains<|endoftext|> again", 0, " rains<|endoftext|> again"),
    ],
)
def test_streaming_prints_whole_characters_and_honors_stop(
    tmp_path, capsys, monkeypatch, options, text, n_more, expected
):
    save_model(tmp_path / "best_model.pth")
    ids = gpt2_encoding().encode(text, allowed_special="all")
    monkeypatch.setattr("model.GPT.generate", lambda *_, **__: map(torch.tensor, ids + ids[:n_more]))
    assert sample.main([str(tmp_path), "--prompt", "It", *options]) == 0
    assert capsys.readouterr().out == f"It{expected}\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["log/run/best_model.pth"], "log/run/best_model.pth: No such file or directory"),
        (["log/run", "--tokens", 0], "--tokens 0"),
        (["log/run", "--num-samples", 0], "--num-samples 0"),
    ],
)
def test_invalid_input_gives_a_one_line_error(refusal, arguments, message):
    assert message in refusal(sample.main, *arguments)


def test_marker_in_a_prompt_is_the_end_of_text_token(tmp_path, monkeypatch):
    save_model(tmp_path / "best_model.pth")
    prompts = []
    monkeypatch.setattr("model.GPT.generate", lambda _, ids, *__, **___: prompts.append(ids[0].tolist()) or [])
    for prompt in ("a<|endoftext|>", "<|endoftext|>a<|endoftext|>"):
        assert sample.main([str(tmp_path), "--prompt", prompt]) == 0
    assert prompts == [[50256, 64, 50256]] * 2


def test_control_characters_reach_a_pipe_but_not_a_terminal(tmp_path, capsys, monkeypatch):
    save_model(tmp_path / "best_model.pth")
    monkeypatch.setattr("model.GPT.generate", lambda *_, **__: gpt2_encoding().encode("\x1b[2J\n"))
    for is_terminal, expected in ((False, "\x1b[2J\n\n"), (True, "\\x1b[2J\n\n")):
        monkeypatch.setattr(sys.stdout, "isatty", lambda is_terminal=is_terminal: is_terminal)
        assert sample.main([str(tmp_path)]) == 0
        assert capsys.readouterr().out == expected


def test_output_need_not_be_a_file(tmp_path):
    """In a notebook, sys.stdout has no reconfigure()."""
    save_model(tmp_path / "best_model.pth")
    with redirect_stdout(io.StringIO()) as output:
        assert sample.main([str(tmp_path), "--prompt=Fellow", "--tokens=2"]) == 0
    assert output.getvalue().startswith("Fellow")


@pytest.fixture(scope="module", params=["gpt2", "llama 2", "characters", "older files", "unigram", "word pieces"])
def encoding(request, tmp_path_factory):
    if request.param == "llama 2":
        return OwnEncoding(llama_2_tokenizer())
    if request.param == "characters":
        return OwnEncoding({character: i for i, character in enumerate(CHARACTERS)})

    directory = tmp_path_factory.mktemp("tokenizer")
    write, *_ = KINDS[request.param]
    write(directory)
    return read_encoding(directory) or gpt2_encoding()


@given(parts=st.lists(st.text(CHARACTERS, max_size=6) | st.integers(0, 300), max_size=5))
@example(parts=["a \U0001f60a\nr \U0001f60a\U0001f60a \u65e5\u997a\u672c"])
@example(parts=["\U0001f60a", 200, "a"])
def test_pieces_equal_the_decoding_of_all_tokens_wherever_the_prompt_ends(encoding, parts):
    ids = []
    for part in parts:  # An integer is a stray token, which may be invalid UTF-8.
        ids += encoding.encode_ordinary(part) if isinstance(part, str) else [part % encoding.n_vocab]
    whole = encoding.decode(ids)

    for cut in range(len(ids) + 1):
        prompt = encoding.decode(ids[:cut])
        while not whole.startswith(prompt):  # It ends inside a character.
            prompt = prompt[:-1]
        assert prompt + "".join(sample.spell(encoding, ids[:cut], ids[cut:])) == whole


def test_text_appears_before_the_last_token_is_generated(encoding):
    tokens = iter(encoding.encode_ordinary("a a a a"))
    assert any(sample.spell(encoding, [], tokens))
    assert list(tokens)
