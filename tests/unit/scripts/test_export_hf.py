"""scripts/export_hf.py: other programs can use the exported model, and no existing file is changed."""

import json
from unittest.mock import Mock

import pytest
import torch
import torch.nn.functional as F
from safetensors import SafetensorError
from tokenizers import Tokenizer, processors
from transformers import AutoConfig, AutoTokenizer, pipeline

from config import ModelConfig
from data.tokenizer import gpt2_encoding
from data.vocabulary import keep_encoding, read_encoding
from model import GPT
from scripts import export_hf
from scripts.load_model import LoadedModel
from tests.support.models import save_model
from tests.support.vocabularies import byte_pairs

pytestmark = pytest.mark.extended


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


def test_change_late_in_the_context_is_not_exported(tmp_path):
    gpt = GPT(ModelConfig(n_layers=1, n_heads=2, n_embd=8, vocab_size=4096), 200).eval()
    is_late = torch.arange(200)[:, None] >= 199
    gpt.h[0].attn.register_forward_hook(lambda _, __, y: y + is_late[: y.shape[1]] * torch.arange(8))
    with pytest.raises(ValueError, match="different logits, first at position 199"):
        export_hf.write_model(LoadedModel(gpt, gpt2_encoding(4096), description=""), tmp_path)


def test_change_at_the_end_of_a_document_is_not_exported(tmp_path):
    gpt = save_model(tmp_path / "best_model.pth")
    gpt.wte.register_forward_hook(lambda _, ids, x: x * (ids[0] != 50256)[..., None])
    with pytest.raises(ValueError, match="different logits"):
        export_hf.write_model(LoadedModel(gpt, gpt2_encoding(), description=""), tmp_path)


def narrow_mlp(gpt):
    gpt.h[0].mlp.c_fc, gpt.h[0].mlp.c_proj = torch.nn.Linear(8, 16), torch.nn.Linear(16, 8)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda gpt: delattr(gpt, "wpe"), "lacks the layer wpe"),
        (lambda gpt: gpt.h.pop(1), "lacks the layer h.1.ln_1"),
        (narrow_mlp, r"h.0.mlp.c_fc has shape \(16, 8\), not \(32, 8\)"),
        (lambda gpt: gpt.ln_f.weight.data.fill_(torch.nan), "logits are not finite"),
    ],
)
def test_other_parameters_than_gpt2s_are_not_exported(tmp_path, change, message):
    gpt = save_model(tmp_path / "best_model.pth", vocab_size=4096)
    change(gpt)
    with pytest.raises(ValueError, match=message):
        export_hf.write_model(LoadedModel(gpt, gpt2_encoding(4096), description=""), tmp_path)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"tokenizer_class": "GPT2Tokenizer", "bos_token": "<s>", "pad_token": "<pad>"},
        {"tokenizer_class": "GPT2TokenizerFast", "additional_special_tokens": ["<s>", "<pad>"]},
        {"tokenizer_class": "GPT2Tokenizer", "extra_special_tokens": ["<pad>"], "unk_token": None},
        {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|endoftext|>"},
    ],
)
def test_special_tokens_survive_fine_tuning_and_export(tmp_path, settings):
    original, run, exported = (tmp_path / name for name in ("original", "run", "exported"))
    original.mkdir()
    tokenizer = byte_pairs()
    tokenizer.no_padding()
    tokenizer.add_special_tokens(["<s>", "<pad>"])
    tokenizer.save(str(original / "tokenizer.json"))
    (original / "tokenizer_config.json").write_text(json.dumps(settings))
    (original / "config.json").write_text('{"model_type": "gpt2"}')

    # A run saves the tokenizer of its initial model, and may have to replace those files later.
    run.mkdir()
    save_model(run / "best_model.pth", vocab_size=302)
    keep_encoding(read_encoding(original), run)
    keep_encoding(None, run)
    keep_encoding(read_encoding(original), run)
    assert export_hf.main([str(run), str(exported)]) == 0

    before, after = (AutoTokenizer.from_pretrained(folder) for folder in (original, exported))
    assert after.special_tokens_map == before.special_tokens_map
    assert sorted(after.all_special_ids) == sorted(before.all_special_ids)
    config = AutoConfig.from_pretrained(exported)
    assert (config.bos_token_id, config.pad_token_id) == (before.bos_token_id or 0, before.pad_token_id)


def test_chat_template_and_automatic_first_token_survive_an_export(tmp_path):
    save_model(tmp_path / "best_model.pth", vocab_size=4096)
    original, exported = tmp_path / "original", tmp_path / "exported"
    assert export_hf.main([str(tmp_path), str(original)]) == 0
    (original / "tokenizer.json").unlink()
    (original / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer", "add_bos_token": true}')
    (original / "chat_template.jinja").write_text("{{ messages[0].content }}")

    assert export_hf.main([str(original), str(exported)]) == 0
    before, after = (AutoTokenizer.from_pretrained(folder) for folder in (original, exported))
    assert after("hi").input_ids == before("hi").input_ids
    assert before("hi").input_ids[0] == 4095
    assert after.chat_template == before.chat_template == "{{ messages[0].content }}"


@pytest.mark.parametrize(
    ("template", "in_front"),
    [("$A", []), ("<s> $A", []), ("$A <|endoftext|>", []), ("<s> $A <|endoftext|>", []), ("<|endoftext|> $A", [0])],
)
@pytest.mark.parametrize("prefix", [False, True])
def test_export_gives_the_model_only_what_it_saw_in_training(tmp_path, template, in_front, prefix):
    tokenizer = byte_pairs(prefix=prefix)
    tokenizer.add_special_tokens(["<s>"])
    tokenizer.post_processor = processors.TemplateProcessing(template, None, [("<s>", 300), ("<|endoftext|>", 0)])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    save_model(tmp_path / "best_model.pth", vocab_size=301)
    assert export_hf.main([str(tmp_path), str(tmp_path / "hf")]) == 0

    inputs = AutoTokenizer.from_pretrained(tmp_path / "hf")("the rain")
    assert inputs.input_ids == [*in_front, *read_encoding(tmp_path).encode_ordinary("the rain")]

    # transformers 4 has other defaults for these.
    settings = json.loads((tmp_path / "hf/tokenizer_config.json").read_text())
    assert settings["model_input_names"] == ["input_ids", "attention_mask"]
    assert settings["add_prefix_space"] == prefix


def test_export_of_an_older_run_gets_gpt2s_special_tokens(tmp_path):
    save_model(tmp_path / "best_model.pth")
    assert export_hf.main([str(tmp_path), str(tmp_path / "gpt2")]) == 0
    encoding = read_encoding(tmp_path / "gpt2")
    encoding.settings = {"eos_token": "<|endoftext|>"}
    keep_encoding(encoding, tmp_path)

    assert export_hf.main([str(tmp_path), str(tmp_path / "tuned")]) == 0
    for name in ("gpt2", "tuned"):
        assert AutoTokenizer.from_pretrained(tmp_path / name).bos_token_id == 50256


def test_source_directory_is_not_overwritten(tmp_path, refusal):
    save_model(tmp_path / "best_model.pth")
    assert f"{tmp_path} is not empty" in refusal(export_hf.main, tmp_path, tmp_path)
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


def test_weights_are_built_in_memory_only_if_the_disk_refuses_another_write(tmp_path, monkeypatch):
    save_model(tmp_path / "best_model.pth")

    def export(name, *, failing, error):
        with monkeypatch.context() as patch:
            patch.setattr(f"scripts.export_hf.{failing}", Mock(side_effect=error))
            assert export_hf.main([str(tmp_path), str(tmp_path / name)]) == 0

        weights = tmp_path / name / "model.safetensors"
        assert weights.stat().st_mode == weights.with_name("config.json").stat().st_mode
        return weights.read_bytes()

    on_disk = export("disk", failing="save", error=MemoryError)
    on_bucket = export("bucket", failing="save_file", error=SafetensorError("Operation not permitted"))
    assert on_disk == on_bucket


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


@pytest.mark.parametrize(
    ("errors", "code"),
    [
        ({7: 3e-3}, 0),
        ({7: 1.0}, 2),
        ({7: 3e-3, 8: 3e-3}, 2),
        ({-1: 3e-3}, 2),
        (dict.fromkeys(range(12), 5e-4) | {7: 3e-3}, 2),
    ],
)
def test_only_a_small_difference_at_an_isolated_position_counts_as_rounding(tmp_path, monkeypatch, errors, code):
    forward = type(save_model(tmp_path / "best_model.pth", vocab_size=4096)).forward

    def forward_with_errors(gpt, ids):
        logits, loss = forward(gpt, ids)
        for position, error in errors.items():
            logits[0, position, 0] += error * logits.std()
        return logits, loss

    monkeypatch.setattr("model.GPT.forward", forward_with_errors)
    assert export_hf.main([str(tmp_path), str(tmp_path / "hf")]) == code
