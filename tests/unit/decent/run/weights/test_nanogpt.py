"""decent/run/weights/nanogpt.py: the checkpoints of related projects load, and none of their code runs."""

import argparse
import dataclasses
import os
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import save_file

from config import Config
from decent.run.weights.pretrained import load_first_weights_
from model import GPT
from scripts import sample
from scripts.load_model import load_gpt
from tests.support.checkpoints import assert_equal
from tests.support.models import CONTEXT, save_model

pytestmark = pytest.mark.extended


@dataclasses.dataclass
class GPTConfig:
    n_head: int = 2
    n_embd: int = 8

    def __setstate__(self, _):
        raise AssertionError("loading has run the code of a class in the file")


@pytest.fixture(params=[False, True], ids=["no biases", "biases"])
def ours(request, tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("ours") / "a.pth", bias=request.param).state_dict()


def theirs(ours, wrapper=""):
    state = {f"{wrapper}transformer.{name}": tensor for name, tensor in ours.items()}
    return state | {f"{wrapper}lm_head.weight": ours["wte.weight"].clone()}


def assert_loads(source, ours):
    gpt, encoding = load_gpt(str(source), "cpu")
    assert_equal(gpt.state_dict(), ours)
    assert (gpt.cfg.n_heads, gpt.context_length, encoding.name) == (2, CONTEXT, "gpt2")


@pytest.mark.parametrize("settings", [GPTConfig(), {"n_head": 2}, argparse.Namespace(n_head=2)], ids=type)
def test_checkpoint_of_build_nanogpt_loads(tmp_path, ours, settings):
    torch.save({"model": theirs(ours, "_orig_mod."), "config": settings, "step": 100_000}, tmp_path / "model_100000.pt")
    torch.save({"model": {}}, tmp_path / "model_95000.pt")
    for source in (tmp_path / "model_100000.pt", tmp_path):
        assert_loads(source, ours)


@pytest.mark.parametrize("wrapper", ["module.", "_model."], ids=["DDP", "decent-dp"])
def test_checkpoint_of_the_papers_scripts_loads(tmp_path, ours, wrapper):
    (tmp_path / "config.dump.toml").write_text("[train]\nn_steps = 9\n[model]\nn_heads = 2\nn_embd = 8\n")
    for name in ("best_model.pth", "checkpoint.pth"):
        torch.save({"model": theirs(ours, wrapper), "optimizers": [{}], "step": 1000}, tmp_path / name)
    for source in (tmp_path, tmp_path / "checkpoint.pth"):
        assert_loads(source, ours)

    sizes = {"n_layers": 2, "n_heads": 2, "n_embd": 8, "bias": "ln_f.bias" in ours}
    cfg = Config.model_validate({"init_from": str(tmp_path), "model": sizes, "train": {"context_length": CONTEXT}})
    gpt = GPT(cfg.model, CONTEXT)
    load_first_weights_(gpt, cfg, Mock())
    assert_equal(gpt.state_dict(), ours)


def save_without_duplicates(state, path):
    """Keep one name of the tied pair, as safetensors' save_model does."""
    save_file({name: tensor for name, tensor in state.items() if "wte" not in name}, path)


@pytest.mark.parametrize(
    ("name", "save"),
    [
        ("weights.pt", torch.save),
        ("weights.safetensors", save_file),
        ("tied.safetensors", save_without_duplicates),
        ("model.safetensors", save_file),
        ("pytorch_model.bin", torch.save),
    ],
)
def test_bare_state_dict_loads_once_the_advice_is_followed(tmp_path, refusal, ours, name, save):
    save(theirs(ours), tmp_path / name)
    advice = f'{tmp_path}/config.json, as in {{"n_head": 1}}'
    assert advice in refusal(sample.main, tmp_path / name)

    (tmp_path / "config.json").write_text('{"n_head": 12, "n_embd": 768}')  # of another model
    assert advice in refusal(sample.main, tmp_path / name)
    (tmp_path / "config.json").write_text('{"n_head": 3}')
    assert "n_head = 3" in refusal(sample.main, tmp_path / name)

    (tmp_path / "config.json").write_text('{"n_head": 2}')
    assert_loads(tmp_path / name, ours)


def test_renamed_layers_are_named(tmp_path, refusal, ours):
    state = {name.replace("c_attn", "qkv"): tensor for name, tensor in theirs(ours).items()}
    torch.save({"model": state, "model_args": {"n_head": 2}}, tmp_path / "ckpt.pt")
    assert "no parameter h.0.attn.c_attn.weight" in refusal(sample.main, tmp_path)


def test_other_objects_are_still_refused(tmp_path, refusal):
    class MakesDirectory:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    torch.save({"model": {}, "config": GPTConfig(), "hook": MakesDirectory()}, tmp_path / "model_1.pt")
    assert "save only model.state_dict()" in refusal(sample.main, tmp_path / "model_1.pt")
    assert not (tmp_path / "ran").exists()
    assert not [entry for entry in torch.serialization.get_safe_globals() if "GPTConfig" in str(entry)]


def test_run_starts_from_a_checkpoint_of_build_nanogpt(launcher, tmp_path):
    ours = save_model(tmp_path / "ours.pth", vocab_size=300).state_dict()
    torch.save({"model": theirs(ours), "config": GPTConfig()}, tmp_path / "model_19072.pt")

    sizes = ("model.n_layers=2", "model.n_heads=2", "model.n_embd=8", "model.vocab_size=300")
    options = (*sizes, f"train.context_length={CONTEXT}")
    runs = [launcher.run(*options, f"init_from={tmp_path / name}", code=0) for name in ("ours.pth", "model_19072.pt")]
    assert runs[0].metrics[0]["step"] == 0
    assert runs[0].metrics[0]["val_loss"] == runs[1].metrics[0]["val_loss"]
