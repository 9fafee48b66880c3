"""Error messages for a CUDA driver or a GPU that does not match the installed torch. Both are mocked."""

import ctypes
import glob
import os
import socket
from types import SimpleNamespace

import pytest
import torch

from decent.ranks.connecting import cuda_driver
from decent.ranks.connecting.cuda_driver import explain_old_driver, explain_old_gpu, explain_unusable_job_gpus
from scripts.load_model import load_gpt
from tests.support.faults.processes import pretend_one_gpu
from tests.support.injection import inject
from tests.support.launcher import assert_refused
from tests.support.models import save_model

ADVICE = "version 0.16"


def fake_driver(version=12040, device=os.devnull, patch=setattr):
    """Mock a GPU device file, a driver of this version, and a torch that was built for CUDA 13.0 and finds no GPU."""
    driver = SimpleNamespace(
        cuDriverGetVersion=lambda found: setattr(found._obj, "value", version),
    )
    patch(torch.version, "cuda", "13.0")
    patch(torch.cuda, "is_available", lambda: False)  # Some of these tests make the machine's real GPUs visible.
    patch(torch.cuda, "device_count", lambda: 0)
    patch(ctypes, "CDLL", lambda _: driver)
    patch(glob, "glob", lambda _: [device])


@pytest.mark.parametrize(
    ("version", "device", "visible", "parts"),
    [
        (12040, os.devnull, None, ["CUDA 12.4", "needs 13.0", ADVICE, "CUDA_VISIBLE_DEVICES= "]),
        (12080, os.devnull, "GPU-8f2", ["CUDA 12.8", ADVICE]),
        (11040, os.devnull, "0,1", ["CUDA 11.4", "install a newer driver"]),
        (13000, os.devnull, None, []),
        (12040, "/dev/is-of-another-job", None, []),
        (12040, os.devnull, "", []),
        (12040, os.devnull, "-1", []),
    ],
)
def test_old_driver_is_explained_where_a_gpu_could_be_used(monkeypatch, version, device, visible, parts):
    fake_driver(version, device, monkeypatch.setattr)
    message = explain_old_driver(visible)
    assert bool(message) == bool(parts)
    assert [part for part in parts if part not in message] == []


def test_old_driver_is_explained_under_wsl_too(monkeypatch):
    fake_driver(patch=monkeypatch.setattr)
    monkeypatch.setattr(glob, "glob", lambda pattern: [os.devnull] if pattern == "/dev/dxg" else [])
    assert ADVICE in explain_old_driver(None)


def test_script_explains_why_it_falls_back_to_the_cpu(tmp_path, monkeypatch, capsys):
    fake_driver(patch=monkeypatch.setattr)
    save_model(tmp_path / "model.pth")
    for visible in ("0", ""):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        load_gpt(str(tmp_path / "model.pth"), None)
        assert capsys.readouterr().err.count(ADVICE) == bool(visible)


@pytest.mark.parametrize(
    "first",
    [inject(fake_driver), inject(pretend_one_gpu).on_rank(0) + inject(fake_driver).on_rank(1)],
    ids=["all nodes", "one of two"],
)
def test_old_driver_ends_all_ranks(launcher, first):
    run = launcher.run(n=2, nodes=2, first=first, env={"CUDA_VISIBLE_DEVICES": "0"}, timeout_s=30)
    assert_refused(run, "CUDA 12.4", ADVICE)


def test_old_driver_does_not_matter_if_the_cpu_is_chosen(launcher):
    launcher.run("train.device=cpu", first=inject(fake_driver), env={"CUDA_VISIBLE_DEVICES": "0"}, code=0)


def test_old_driver_ends_a_custom_loop_unless_the_gpus_are_hidden(launcher, tmp_path):
    script = tmp_path / "script.py"
    script.write_text("from decent import World\nwith World.from_env().connected():\n    pass")
    for visible, code in (("0", 2), ("", 0)):
        env = {"CUDA_VISIBLE_DEVICES": visible}
        run = launcher.run(train_py=script, first=inject(fake_driver), env=env, code=code)
        assert run.stderr[0].count("\n") == (ADVICE in run.stderr[0]) == (code == 2)


@pytest.mark.parametrize(
    ("version", "capability", "advice"),
    [
        ("2.16.0+cu130", (7, 0), ADVICE),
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


@pytest.mark.parametrize(
    ("kernels", "capability", "advice"),
    [
        ("sm_50 sm_86 sm_90", (12, 0), "a newer version of torch"),
        ("sm_50 sm_86 sm_90 compute_90", (12, 0), ""),  # The driver compiles PTX for any later GPU.
        ("sm_75 sm_100 sm_120", (12, 1), ""),
        ("sm_75 sm_100 sm_120", (13, 0), "a newer version of torch"),
    ],
)
def test_gpu_that_is_newer_than_the_build_gets_advice(monkeypatch, kernels, capability, advice):
    monkeypatch.setattr(torch.cuda, "get_arch_list", kernels.split)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)

    message = explain_old_gpu(torch.device("cuda", 0))
    assert advice in message
    assert bool(message) == bool(advice)


IN_A_JOB = {"SLURM_GPUS_ON_NODE": "4", "CUDA_VISIBLE_DEVICES": "0,1,2,3"}


@pytest.mark.parametrize(
    ("vendors", "build", "env", "advice"),
    [
        ("AMD", "cuda", IN_A_JOB, "build for ROCm"),
        ("AMD", "cpu", IN_A_JOB, "build for ROCm"),
        ("NVIDIA", "hip", IN_A_JOB, "build for CUDA"),
        ("AMD", "hip", IN_A_JOB, "cannot start them"),
        ("AMD NVIDIA", "cuda", IN_A_JOB, "cannot start them"),
        ("", "cuda", IN_A_JOB, "cannot start them"),
        ("", "cpu", IN_A_JOB, ""),
        ("AMD", "cuda", {}, ""),
        ("AMD", "cuda", IN_A_JOB | {"SLURM_GPUS_ON_NODE": "0"}, ""),
        ("AMD", "cuda", IN_A_JOB | {"CUDA_VISIBLE_DEVICES": ""}, ""),
        ("AMD", "cuda", IN_A_JOB | {"HIP_VISIBLE_DEVICES": "-1"}, ""),
        ("AMD", "cuda", IN_A_JOB | {"ROCR_VISIBLE_DEVICES": ""}, ""),
    ],
)
def test_build_for_another_vendor_is_explained_if_the_job_has_visible_gpus(monkeypatch, vendors, build, env, advice):
    monkeypatch.setattr(cuda_driver, "AMD_DEVICE_FILE", os.devnull if "AMD" in vendors else "/dev/absent")
    monkeypatch.setattr(cuda_driver, "GPU_DEVICE_FILES", [os.devnull] if "NVIDIA" in vendors else [])
    for platform in ("cuda", "hip"):
        monkeypatch.setattr(torch.version, platform, "1.0" if build == platform else None)

    message = explain_unusable_job_gpus(env)
    assert advice in message
    assert bool(message) == bool(advice)


def plug_in_unusable_amd_gpus():
    cuda_driver.AMD_DEVICE_FILE = os.devnull
    cuda_driver.GPU_DEVICE_FILES = ()
    torch.version.hip = None
    torch.cuda.is_available = lambda: False


def test_build_for_another_vendor_ends_all_ranks_unless_the_cpu_is_chosen(launcher):
    first = inject(plug_in_unusable_amd_gpus)
    assert_refused(launcher.run(n=2, first=first, env=IN_A_JOB), "ROCm", "train.device=cpu")
    launcher.run("train.device=cpu", first=first, env=IN_A_JOB, code=0)


def test_own_loop_may_leave_the_gpus_of_its_job_unused(launcher, tmp_path):
    script = tmp_path / "loop.py"
    script.write_text("from decent import World\nwith World.from_env().connected():\n    pass")
    launcher.run(train_py=script, first=inject(plug_in_unusable_amd_gpus), env=IN_A_JOB, code=0)


def break_cuda(device=os.devnull, cuda="13.0"):
    """Mock a GPU whose driver is new enough, but fails to start."""

    def init():
        raise RuntimeError("Error 802: system not yet initialized")

    fake_driver(version=13000, device=device)
    torch.version.cuda = cuda
    torch.cuda.init = init


@pytest.mark.parametrize("device", [os.devnull, "/dev/absent"])
def test_job_whose_cuda_cannot_start_is_refused_with_the_node_and_the_reason(launcher, device):
    run = launcher.run(n=2, first=inject(break_cuda, device), env=IN_A_JOB)
    assert_refused(run, socket.gethostname(), "Error 802", "train.device=cpu")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("machine", "env", "keys", "warns"),
    [
        ({}, {"CUDA_VISIBLE_DEVICES": "0"}, [], True),
        ({}, IN_A_JOB, ["train.device=cpu"], False),
        ({}, IN_A_JOB | {"CUDA_VISIBLE_DEVICES": ""}, [], False),
        ({"cuda": None}, {"CUDA_VISIBLE_DEVICES": "0"}, [], False),
        ({"device": "/dev/absent"}, {"CUDA_VISIBLE_DEVICES": "0"}, [], False),
    ],
    ids=["outside SLURM", "CPU chosen", "hidden", "CPU build", "no GPU"],
)
def test_only_an_unwanted_fallback_to_the_cpu_logs_torchs_reason(launcher, machine, env, keys, warns):
    first = inject(break_cuda, device="/dev/absent").on_rank(0) + inject(break_cuda, **machine).on_rank(1)
    run = launcher.run("train.n_steps=3", *keys, n=2, first=first, env=env, code=0)
    assert any("WARNING" in line and "Error 802" in line for line in run.log) == warns
