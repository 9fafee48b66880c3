"""scripts/sample.py on a small untrained model."""

import pytest
import torch

from data.tokenizer import gpt2_encoding
from scripts import sample
from tests.support.models import save_model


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
        (["log/run/best_model.pth"], "No such file or directory: 'log/run/best_model.pth'"),
        (["log/run", "--tokens", 0], "--tokens 0"),
        (["log/run", "--num-samples", 0], "--num-samples 0"),
    ],
)
def test_invalid_input_gives_a_one_line_error(refusal, arguments, message):
    assert message in refusal(sample.main, *arguments)
