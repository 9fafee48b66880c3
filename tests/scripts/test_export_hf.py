"""scripts/export_hf.py: other programs can use the exported model, and no existing file is changed."""

import json

import pytest
import torch.nn.functional as F
from tokenizers import Tokenizer
from transformers import pipeline

from data.tokenizer import gpt2_encoding
from scripts import export_hf
from tests.models import save_model


def test_export_has_gpt2s_tokenizer_and_the_context_length(tmp_path):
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
def test_modified_architecture_is_not_exported(tmp_path, monkeypatch, refusal, layer, forward):
    """The change is only in the code, so the configuration does not reveal it."""
    save_model(tmp_path / "best_model.pth")
    monkeypatch.setattr(f"{layer}.forward", forward)
    assert "only plain GPT-2 can be exported" in refusal(export_hf.main, tmp_path, tmp_path / "hf")
    assert [path.name for path in tmp_path.iterdir()] == ["best_model.pth"]


def test_source_directory_is_not_overwritten(tmp_path, refusal):
    save_model(tmp_path / "best_model.pth")
    assert f"{tmp_path} is not empty (it contains best_model.pth)" in refusal(export_hf.main, tmp_path, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["best_model.pth"]


@pytest.mark.parametrize("destination", ["empty", "link", "."])
def test_empty_directory_is_filled_and_not_replaced(tmp_path, monkeypatch, destination):
    """The directory is the user's: it may have special permissions, be a mount point, or be a shell's cwd."""
    save_model(tmp_path / "best_model.pth")
    empty = tmp_path / "empty"
    empty.mkdir(mode=0o700)
    (tmp_path / "link").symlink_to(empty)
    before = empty.stat()
    monkeypatch.chdir(empty if destination == "." else tmp_path)

    assert export_hf.main([str(tmp_path), destination]) == 0
    assert (empty.stat().st_ino, empty.stat().st_mode) == (before.st_ino, before.st_mode)
    assert (tmp_path / "link").is_symlink()
    assert {"config.json", "model.safetensors", "tokenizer.json"} <= {path.name for path in empty.iterdir()}
    assert not list(empty.glob(".*"))


def test_cache_snapshot_is_not_overwritten_through_its_links(tmp_path, refusal):
    save_model(tmp_path / "best_model.pth")
    (tmp_path / "blob").write_text("weights")
    (tmp_path / "snapshot").mkdir()
    (tmp_path / "snapshot/model.safetensors").symlink_to("../blob")
    assert "is not empty" in refusal(export_hf.main, tmp_path, tmp_path / "snapshot")
    assert (tmp_path / "snapshot/model.safetensors").read_text() == "weights"


def test_file_that_appears_during_the_export_is_kept(tmp_path, monkeypatch, refusal):
    save_model(tmp_path / "best_model.pth")
    (tmp_path / "hf").mkdir()
    monkeypatch.setattr(export_hf, "write_tokens", lambda *_: (tmp_path / "hf/config.json").write_text("mine"))
    assert "is not empty" in refusal(export_hf.main, tmp_path, tmp_path / "hf")
    assert [path.read_text() for path in (tmp_path / "hf").iterdir()] == ["mine"]


@pytest.mark.parametrize("destination", ["link", "link/hf"])
def test_dangling_link_is_named_with_its_target(tmp_path, refusal, destination):
    save_model(tmp_path / "best_model.pth")
    (tmp_path / "link").symlink_to("scratch")
    assert f"link is a link to {tmp_path}/scratch, which" in refusal(export_hf.main, tmp_path, tmp_path / destination)
