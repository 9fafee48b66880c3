"""Each architecture's description agrees with its model."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from config import ModelConfig, load_config
from decent.models.factory import build_model
from decent.models.facts import ARCHITECTURES
from decent.models.reference import REFERENCES
from tests.support.launcher import ROOT


@st.composite
def model_configs(draw):
    n_kv_heads, group_size, half_head, n_layers = (draw(st.integers(1, 3)) for _ in range(4))
    n_heads = n_kv_heads * group_size
    sizes = {"n_layers": n_layers, "n_heads": n_heads, "n_embd": 2 * half_head * n_heads, "vocab_size": 11}
    if draw(st.booleans()):
        return ModelConfig(**sizes, bias=draw(st.booleans()))

    optional = {"n_kv_heads": st.just(n_kv_heads), "mlp_width": st.integers(1, 20)}
    return ModelConfig(architecture="llama", **sizes, **draw(st.fixed_dictionaries({}, optional=optional)))


@given(cfg=model_configs())
@settings(max_examples=40)
def test_shapes_and_counts_are_those_of_the_model(cfg):
    model = build_model(cfg, 7)
    shapes = {name.removesuffix(".weight"): p.shape for name, p in model.named_parameters() if name.endswith("weight")}
    assert cfg.facts.layer_shapes(7) == shapes
    assert cfg.n_parameters(7) == model.num_params(non_embedding=False)
    assert cfg.facts.n_hidden_weights() == sum(p.numel() for p in model.h.parameters() if p.ndim == 2)
    assert cfg.facts.n_position_weights(7) == cfg.n_parameters(7) - model.num_params()


@given(cfg=model_configs())
@settings(max_examples=40)
def test_sizes_and_names_survive_the_way_to_transformers_and_back(cfg):
    facts = cfg.facts
    sizes = facts.read_settings(facts.write_settings(vocab_size=cfg.vocab_size, context_length=7))
    assert sizes.pop("context_length") == 7
    assert ModelConfig(**sizes).facts.layer_shapes(7) == facts.layer_shapes(7)

    names = [f"{layer}.weight" for layer in facts.layer_shapes(7)]
    assert [facts.from_hf_name(facts.to_hf_name(name)) for name in names] == names


def count_saved_values(cfg, n_tokens):
    """Return how many values a forward pass keeps for the backward pass, apart from the parameters."""
    model = build_model(cfg, n_tokens)
    saved = {}

    def record(tensor):
        storage = tensor.untyped_storage()
        saved[storage.data_ptr()] = storage.nbytes() // 4
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        output = model(torch.zeros(1, n_tokens, dtype=torch.int64))
    for p in model.parameters():
        saved.pop(p.data_ptr(), None)

    del output  # Until here, no saved tensor could be freed and its address reused.
    return sum(saved.values())


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_block_keeps_as_many_values_as_described(architecture):
    one, two = (ModelConfig(architecture=architecture, n_layers=n, n_heads=2, n_embd=128, vocab_size=8) for n in (1, 2))
    per_token = (count_saved_values(two, 16) - count_saved_values(one, 16)) / 16
    assert per_token == pytest.approx(one.facts.saved_values_per_block(), rel=0.02)


def test_every_architecture_has_a_reference_for_its_export():
    assert REFERENCES.keys() == ARCHITECTURES.keys()


def test_llama_for_desktops_has_gpt2s_size_and_three_billion_tokens():
    llama, gpt2 = (load_config(ROOT / f"config/{name}.toml") for name in ("desktops-llama", "desktops"))
    assert llama.model.facts.n_hidden_weights() == gpt2.model.facts.n_hidden_weights()
    assert round(llama.model.n_parameters(1024) / 1e6) == 124

    n_tokens = llama.train.n_steps * llama.train.global_batch_size * llama.train.context_length
    assert round(n_tokens / 1e9) == 3
