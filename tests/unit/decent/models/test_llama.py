"""Llama against transformers: its logits and gradients, the directories that it reads or refuses, and its export."""

import json

import pytest
import torch
import torch.nn.functional as F
import transformers
from transformers import AutoModelForCausalLM, AutoTokenizer

from config import ModelConfig
from decent.models.facts import LlamaArchitecture
from decent.models.llama.llama import Llama, Rotation
from scripts import evaluate, export_hf, sample
from scripts.load_model import load_gpt
from tests.support.models import LLAMA_SETTINGS, save_llama
from tests.support.vocabularies import byte_pairs

pytestmark = pytest.mark.extended

IDS = torch.randint(300, (2, 40), generator=torch.Generator().manual_seed(1))


def save_with_tokenizer(directory, **settings):
    reference = save_llama(directory, **settings)
    tokenizer = byte_pairs()
    tokenizer.no_padding()
    tokenizer.no_truncation()
    tokenizer.save(str(directory / "tokenizer.json"))
    return reference


def edit_settings(directory, **changes):
    """Change config.json. A value of ... removes its key."""
    path = directory / "config.json"
    settings = json.loads(path.read_text()) | changes
    path.write_text(json.dumps({key: value for key, value in settings.items() if value is not ...}))


@torch.no_grad()
def assert_same_logits(directory):
    expected = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)(IDS).logits
    model, _ = load_gpt(str(directory), "cpu")
    assert expected.std() > 0.5
    torch.testing.assert_close(model(IDS)[0], expected, rtol=0, atol=1e-4)


# --- What it computes ---


@pytest.mark.parametrize("n_kv_heads", [1, 2, 4])
def test_loss_and_gradients_equal_those_of_transformers(tmp_path, n_kv_heads):
    reference = save_with_tokenizer(tmp_path, num_key_value_heads=n_kv_heads)
    model, _ = load_gpt(str(tmp_path), "cpu")
    model.requires_grad_()

    _, loss = model(IDS[:, :-1], IDS[:, 1:])
    expected = reference(IDS, labels=IDS).loss
    torch.testing.assert_close(loss, expected)

    loss.backward()
    expected.backward()
    gradients = {LlamaArchitecture.to_hf_name(name): p.grad for name, p in model.named_parameters()}
    torch.testing.assert_close(gradients, {name: p.grad for name, p in reference.named_parameters()})


def test_product_of_a_query_and_a_key_depends_only_on_their_distance():
    q, k = torch.randn(2, 1, 8, generator=torch.Generator().manual_seed(0))
    rotation = Rotation.at(torch.arange(50), head_size=8, theta=100.0)
    scores = rotation.apply(q.expand(50, 8)) @ rotation.apply(k.expand(50, 8)).T

    torch.testing.assert_close(scores[1:, 1:], scores[:-1, :-1], rtol=0, atol=1e-4)
    assert scores[0].std() > 0.1


def test_late_positions_keep_their_precision_under_autocast():
    """In bfloat16, the positions 8,190 and 8,191 would be the same."""
    positions = torch.arange(8190, 8192)
    with torch.autocast("cpu"):
        rotation = Rotation.at(positions, head_size=8, theta=10_000.0)
    torch.testing.assert_close(rotation.cos[:, 0], positions.float().cos())


def small_llama():
    return Llama(ModelConfig(architecture="llama", n_layers=1, n_heads=2, n_embd=16, vocab_size=300), 40)


def test_rotation_is_computed_before_any_pass_and_is_neither_cast_nor_a_buffer(monkeypatch):
    model = small_llama()
    expected = Rotation.at(torch.arange(40), head_size=8, theta=model.cfg.rope_theta)
    monkeypatch.delattr(Rotation, "at")

    model.bfloat16()(IDS)
    torch.testing.assert_close(model._rotation_table(), expected, rtol=0, atol=0)
    assert list(model.buffers()) == []
    assert model.state_dict().keys() == dict(model.named_parameters()).keys()


@pytest.mark.parametrize("assigns", [False, True])
def test_model_from_the_meta_device_gets_its_rotation_with_its_weights(monkeypatch, assigns):
    original = small_llama()
    with torch.device("meta"):
        model = small_llama()

    if not assigns:
        model.to_empty(device="cpu")
    model.load_state_dict(original.state_dict(), assign=assigns)
    monkeypatch.delattr(Rotation, "at")
    assert torch.equal(model(IDS)[0], original(IDS)[0])


# --- Directories of transformers ---


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"rms_norm_eps": 0.1},
        {"rope_parameters": {"rope_type": "default", "rope_theta": 50}},
        {"rope_parameters": ..., "rope_theta": 50, "rope_scaling": None},  # as transformers 4 writes it
        dict.fromkeys(("rope_parameters", "rms_norm_eps", "head_dim", "hidden_act", "mlp_bias"), ...),
        {"hidden_act": "swish", "pretraining_tp": 2, "attention_dropout": 0.5},
    ],
    ids=str,
)
def test_directory_gives_the_logits_of_transformers(tmp_path, changes):
    save_with_tokenizer(tmp_path)
    edit_settings(tmp_path, **changes)
    assert_same_logits(tmp_path)


@pytest.mark.parametrize("form", ["bfloat16", "shards", "without a head"])
def test_weights_in_any_form_give_the_logits_of_transformers(tmp_path, form):
    reference = save_with_tokenizer(tmp_path)
    (tmp_path / "model.safetensors").unlink()
    if form == "bfloat16":
        reference.bfloat16().save_pretrained(tmp_path)
    elif form == "shards":
        reference.save_pretrained(tmp_path, max_shard_size="20KB")
    else:
        reference.model.save_pretrained(tmp_path)
    assert_same_logits(tmp_path)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"tie_word_embeddings": False}, "tie_word_embeddings = false"),
        ({"tie_word_embeddings": ...}, "tie_word_embeddings = false"),
        ({"rope_parameters": {"rope_type": "linear", "factor": 2.0}}, 'rope_type = "linear"'),
        ({"rope_parameters": ..., "rope_scaling": {"type": "dynamic", "factor": 2.0}}, 'rope_type = "dynamic"'),
        ({"rope_scaling": {"rope_type": "llama3", "factor": 8.0}}, 'rope_type = "llama3"'),
        ({"partial_rotary_factor": 0.5}, "partial_rotary_factor = 0.5"),
        ({"attention_bias": True}, "attention_bias = true"),
        ({"mlp_bias": True}, "mlp_bias = true"),
        ({"head_dim": 8}, "head_dim = 8"),
        ({"hidden_act": "gelu"}, 'hidden_act = "gelu"'),
        ({"is_causal": False}, "is_causal = false"),
        ({"sliding_window": 8}, "sliding_window = 8"),
        ({"quantization_config": {"quant_method": "gptq"}}, "quantization_config"),
        ({"architectures": ["LlamaForSequenceClassification"]}, "LlamaForSequenceClassification"),
        ({"vocab_size": 128256}, "vocab_size = 128256"),
    ],
    ids=str,
)
def test_setting_that_we_do_not_compute_is_refused_by_name(tmp_path, refusal, capsys, changes, named):
    save_with_tokenizer(tmp_path)
    edit_settings(tmp_path, **changes)
    capsys.readouterr()
    assert named in refusal(sample.main, tmp_path)


@pytest.mark.parametrize("model_type", ["mistral", "qwen2", "gemma", "granite", "smollm3"])
def test_relative_whose_tensors_have_the_same_names_is_refused(tmp_path, refusal, capsys, model_type):
    settings = transformers.AutoConfig.for_model(model_type, **LLAMA_SETTINGS, head_dim=4, pad_token_id=0)
    AutoModelForCausalLM.from_config(settings).save_pretrained(tmp_path)
    capsys.readouterr()
    assert f"model_type = {model_type}" in refusal(sample.main, tmp_path)


# --- Export, and long contexts ---


def test_export_has_the_logits_and_the_chat_template_of_the_original(tmp_path):
    original = save_with_tokenizer(tmp_path / "original", rope_parameters={"rope_theta": 50.0}, rms_norm_eps=0.1)
    template = "{% for message in messages %}<{{ message.role }}>{{ message.content }}{% endfor %}"
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|endoftext|>", "chat_template": template}
    (tmp_path / "original/tokenizer_config.json").write_text(json.dumps(settings))
    assert export_hf.main([str(tmp_path / "original"), str(tmp_path / "exported")]) == 0

    exported = AutoModelForCausalLM.from_pretrained(tmp_path / "exported")
    torch.testing.assert_close(exported(IDS).logits, original(IDS).logits, rtol=0, atol=0)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "exported")
    assert tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], tokenize=False) == "<user>Hi"


@pytest.mark.parametrize(
    ("method", "replacement"),
    [
        ("MLP.forward", lambda mlp, x: mlp.down_proj(F.gelu(mlp.gate_proj(x)) * mlp.up_proj(x))),
        ("Rotation.apply", lambda _, x: x),
    ],
)
def test_modified_llama_is_not_exported(tmp_path, monkeypatch, refusal, capsys, method, replacement):
    save_with_tokenizer(tmp_path)
    monkeypatch.setattr(f"decent.models.llama.llama.{method}", replacement)
    capsys.readouterr()
    assert "only plain Llama can be exported" in refusal(export_hf.main, tmp_path, tmp_path / "exported")


@pytest.mark.parametrize("command", ["evaluate", "sample"])
def test_long_context_never_holds_the_logits_of_all_its_positions(tmp_path, monkeypatch, capsys, command):
    reference = save_with_tokenizer(tmp_path, max_position_embeddings=8192, num_hidden_layers=1)
    ids = torch.randint(300, (8193,), generator=torch.Generator().manual_seed(0))
    ids.numpy().astype("<u2").tofile(tmp_path / "text.bin")
    with torch.no_grad():
        expected_loss = F.cross_entropy(reference(ids[None, :-1]).logits[0], ids[1:]).item()

    n_scored = []

    def linear(x, weight, bias=None, original=F.linear):
        if len(weight) == 300:
            n_scored.append(x.shape[:-1].numel())
        return original(x, weight, bias)

    monkeypatch.setattr(F, "linear", linear)
    if command == "evaluate":
        assert evaluate.main([str(tmp_path), str(tmp_path / "text.bin"), "--stride=8192"]) == 0
        assert float(capsys.readouterr().out.split()[0]) == pytest.approx(expected_loss, abs=2e-4)
    else:
        assert sample.main([str(tmp_path), "--prompt", "\x01" * 8000, "--tokens=3"]) == 0
    assert max(n_scored) <= 4096
