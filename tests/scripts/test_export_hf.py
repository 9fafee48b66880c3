"""scripts/export_hf.py: other programs do with the folder what we do with the model."""

import json

import pytest
import torch.nn.functional as F
from tokenizers import Tokenizer
from transformers import pipeline

from data.tokenizer import gpt2_encoding
from scripts import export_hf
from tests.models import save_model


def test_other_programs_have_gpt2s_tokens_and_stop_in_time(tmp_path):
    """The 256 tokens that `pipeline` writes by default would not fit the context. llama.cpp calls this n_ctx."""
    save_model(tmp_path / "best_model.pth")
    assert export_hf.main([str(tmp_path), str(tmp_path / "new/hf")]) == 0
    write = pipeline("text-generation", str(tmp_path / "new/hf"))
    assert write("My fellow")[0]["generated_text"].startswith("My fellow")
    text = "Hello,  world's 3rd\n\n naïve \u65e5\u672c\u8a9e \U0001f600<|endoftext|>x"
    ids = gpt2_encoding().encode(text, allowed_special="all")
    assert write.tokenizer(text)["input_ids"] == ids
    assert Tokenizer.from_file(str(tmp_path / "new/hf/tokenizer.json")).encode(text).ids == ids
    assert json.loads((tmp_path / "new/hf/config.json").read_text())["n_ctx"] == 16


@pytest.mark.parametrize(
    ("layer", "forward"),
    [
        ("model.MLP", lambda mlp, x: mlp.c_proj(F.relu(mlp.c_fc(x)).square())),
        ("torch.nn.LayerNorm", lambda norm, x: F.rms_norm(x, x.shape[-1:], norm.weight)),
    ],
)
def test_model_that_is_no_gpt2_is_not_exported(tmp_path, monkeypatch, refusal, layer, forward):
    """Also if only model.py says so, and no key."""
    save_model(tmp_path / "best_model.pth")
    monkeypatch.setattr(f"{layer}.forward", forward)
    assert "`transformers` has no such model" in refusal(export_hf.main, tmp_path, tmp_path / "hf")
    assert [path.name for path in tmp_path.iterdir()] == ["best_model.pth"]


def test_folder_with_files_is_left_alone(tmp_path, refusal):
    save_model(tmp_path / "best_model.pth")
    assert f"{tmp_path}: holds files already; give a new folder" in refusal(export_hf.main, tmp_path, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["best_model.pth"]
