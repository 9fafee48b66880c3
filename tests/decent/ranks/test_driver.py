"""A driver that is too old for torch, which a test pretends to have."""

import ctypes
import glob
import os
from types import SimpleNamespace

import pytest
import torch

from decent.ranks.driver import explain_old_driver, explain_old_gpu
from scripts.run_files import load_gpt
from tests.models import save_model
from tests.test_train import assert_refused

PIP = "+cu126 --index-url https://download.pytorch.org/whl/cu126"


def pretend(version=12040, device=os.devnull, change=setattr):
    """Let this process find a device, a driver of this version, and a torch that has been built for CUDA 13.0."""
    driver = SimpleNamespace(cuDriverGetVersion=lambda found: setattr(found._obj, "value", version))
    change(torch.version, "cuda", "13.0")
    change(ctypes, "CDLL", lambda _: driver)
    change(glob, "glob", lambda _: [device])


@pytest.mark.parametrize(
    ("version", "device", "visible", "parts"),
    [
        (12040, os.devnull, None, ["CUDA 12.4", "needs 13.0", PIP, "CUDA_VISIBLE_DEVICES= "]),
        (12080, os.devnull, "GPU-8f2", ["CUDA 12.8", PIP]),
        (11040, os.devnull, "0,1", ["CUDA 11.4", "install a newer driver"]),
        (13000, os.devnull, None, []),
        (12040, "/dev/is-of-another-job", None, []),
        (12040, os.devnull, "", []),
        (12040, os.devnull, "-1", []),
    ],
)
def test_old_driver_is_explained_where_a_gpu_could_be_used(monkeypatch, version, device, visible, parts):
    pretend(version, device, monkeypatch.setattr)
    said = explain_old_driver(visible)
    assert bool(said) == bool(parts)
    assert [part for part in parts if part not in said] == []


def test_script_that_takes_the_processors_says_why(tmp_path, monkeypatch, capsys):
    pretend(change=monkeypatch.setattr)
    save_model(tmp_path / "model.pth")
    for visible in ("0", ""):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        load_gpt(str(tmp_path / "model.pth"), None)
        assert capsys.readouterr().err.count(PIP) == bool(visible)


FIRST = "from tests.decent.ranks.test_driver import pretend, torch\n"


@pytest.mark.parametrize("old", ["True", "os.environ['RANK'] == '1'"], ids=["all nodes", "one of two"])
def test_old_driver_ends_all_ranks(launcher, old):
    gpu = "torch.cuda.is_available, torch.cuda.device_count = lambda: True, lambda: 1"
    gpu += "; torch.cuda.get_arch_list = list"
    first = f"{FIRST}if {old}:\n    pretend()\nelse:\n    {gpu}"
    run = launcher.run(n=2, nodes=2, first=first, env={"CUDA_VISIBLE_DEVICES": "0"}, timeout_s=30)
    assert_refused(run, "CUDA 12.4", PIP)


def test_old_driver_ends_an_own_loop_unless_the_gpus_are_hidden(launcher, tmp_path):
    own = tmp_path / "own.py"
    own.write_text("from decent import World\nwith World.from_env().connected():\n    pass")
    for visible, code in (("0", 2), ("", 0)):
        run = launcher.run(train_py=own, first=f"{FIRST}pretend()", env={"CUDA_VISIBLE_DEVICES": visible}, code=code)
        assert run.errors[0].count("\n") == (PIP in run.errors[0]) == (code == 2)


@pytest.mark.parametrize(
    ("version", "capability", "advice"),
    [
        ("2.14.1+cu130", (7, 0), "pip install torch==2.14.1+cu126"),
        ("2.16.0+cu130", (7, 0), "pip install torch==2.13.0+cu126"),  # There is no 2.16.0+cu126.
        ("2.16.0+cu130", (3, 7), "use a newer GPU"),
        ("2.16.0+cu130", (8, 9), ""),
        ("2.16.0+cu130", (13, 0), ""),
    ],
)
def test_gpu_without_kernels_gets_advice_about_a_build_that_exists(monkeypatch, version, capability, advice):
    monkeypatch.setattr(torch, "__version__", version)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_80", "sm_86", "sm_90a", "compute_120"])
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)

    message = explain_old_gpu(torch.device("cuda", 0))
    assert advice in message
    assert bool(message) == bool(advice)
