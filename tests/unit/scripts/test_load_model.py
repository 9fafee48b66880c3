"""scripts/load_model.py: the commands say which model they took, and choose a device that torch can use."""

import shutil

import pytest
import torch

from scripts import evaluate, export_hf, sample
from tests.support.models import save_model
from tests.support.samples import FILES


def save_best_model(directory, **keys):
    path = directory / "best_model.pth"
    save_model(path, vocab_size=4096)
    torch.save(torch.load(path, weights_only=True) | keys, path)
    return path


@pytest.mark.parametrize("step", [0, 1200])
@pytest.mark.parametrize(("command", "argument"), [(sample, "--tokens=1"), (evaluate, "a.txt"), (export_hf, "hf")])
def test_commands_name_the_step_and_warn_of_an_untrained_model(tmp_path, monkeypatch, capsys, command, argument, step):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.txt").write_text("The rain falls.")
    shutil.copytree(FILES / "c57b9ca/shares/checkpoint", tmp_path / "checkpoint")
    path = save_best_model(tmp_path, step=step, val_loss=3.25, scored="mean")

    assert command.main([str(tmp_path), argument]) == 0
    lines = capsys.readouterr().err.splitlines()
    assert f"model: {path}, step {step:,}, validation loss 3.2500" in lines
    warnings = [line for line in lines if "untrained" in line and f"{tmp_path}/checkpoint" in line]
    assert len(warnings) == (step == 0)


@pytest.mark.parametrize(("scored", "words"), [("global", "global parameters"), ("replicas", "one worker's replica")])
def test_model_that_is_not_the_mean_is_described(tmp_path, capsys, scored, words):
    save_best_model(tmp_path, step=5, val_loss=3.25, scored=scored)
    assert sample.main([str(tmp_path), "--tokens=1"]) == 0
    assert words in capsys.readouterr().err


def test_gpu_without_kernels_is_avoided_by_default_and_refused_on_request(tmp_path, monkeypatch, capsys, refusal):
    save_best_model(tmp_path, step=5, val_loss=3.25)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (6, 1))
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_90"])

    assert "compute capability 6.1" in refusal(sample.main, tmp_path, "--device=cuda")
    assert sample.main([str(tmp_path), "--tokens=1"]) == 0
    assert "using the CPU" in capsys.readouterr().err
