"""The summary at the end of scripts/test_gpu.sh, to paste into a bug report. It names no host, user or path."""

import platform
import tomllib
from collections import Counter

import torch

from config import load_config
from decent.ranks.connecting.cuda_driver import _driver_version
from decent.run.hardware.gpus import identify_gpu
from scripts.common import hardware
from scripts.common.runtime_model import mean_step_s
from tests.support.launcher import ROOT

# One GPU's part of the paper's run on 16. The second evaluation covers only steps that include no compilation.
GPT2_CONFIG = ROOT / "config/decent-gpt2-small.toml"
GPT2_KEYS = (
    "train.global_batch_size=30",
    "train.topology=exp",
    "train.n_steps=32",
    "train.lr_schedule.warmup_steps=2",
    "log.eval_interval=16",
    "log.eval_steps=1",
    "log.wandb_log=false",
)
GPT2_RESULT = "gpt2"  # the property in which its test records describe_gpt2()

LLMC_MIXED_PRECISION_KEYS = ("train.amp=true", "train.stop_on_nan=false")
LLMC_RESULT = "llmc"  # the property with the differences from llm.c's losses, or the reason why there are none


def describe_gpt2(step_ms, peak_bytes):
    """Return the measured step time beside what scripts/predict.py says for this GPU."""
    cfg = load_config(GPT2_CONFIG, list(GPT2_KEYS))
    gpu = identify_gpu(torch.cuda.get_device_name(0))

    prediction = "no prediction for this GPU"
    if gpu:
        cluster, work = hardware.plan_work(cfg, hardware.assume_hardware(gpu, mfu=None), n_nodes=1, n_gpus=1)
        predicted_s = mean_step_s(cluster, work, hardware.configured_method(cfg, n_nodes=1, n_gpus=1))
        prediction = f"predicted {1e3 * predicted_s:,.0f}"

    return (
        f"{step_ms:,.0f} ms per step of {cfg.train.global_batch_size} sequences ({prediction}), "
        f"peak memory {peak_bytes / 1e9:.1f} GB"
    )


def format_report(stats):
    """Return the lines of the report, from pytest's test reports by outcome."""
    outcomes = {outcome: stats.get(outcome, []) for outcome in ("passed", "failed", "error", "skipped")}
    results = [result for results in outcomes.values() for result in results]
    properties = dict(pair for result in results for pair in getattr(result, "user_properties", []))
    minutes = sum(getattr(result, "duration", 0) for result in results) / 60
    counts = ", ".join(f"{len(results)} {outcome}" for outcome, results in outcomes.items() if results)

    lines = [
        f"Software: {_describe_software()}",
        f"GPUs:     {_describe_gpus()}",
        f"GPT-2:    {properties.get(GPT2_RESULT, 'not measured')}",
        f"llm.c:    {properties.get(LLMC_RESULT, 'not measured')}",
        f"Tests:    {counts or 'none'} in {minutes:.1f} minutes",
    ]

    n_passed = Counter(_name(result).partition("[")[0] for result in outcomes.pop("passed"))
    lines += [f"  passed  {name} ({count})" for name, count in n_passed.items()]
    lines += [f"  {outcome:7} {_name(result)}" for outcome, results in outcomes.items() for result in results]
    return lines


def _name(result):
    return result.nodeid.rpartition("::")[2].removeprefix("test_")


def _describe_software():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    nccl = ".".join(map(str, torch.cuda.nccl.version()))
    return (
        f"decent {version}, Python {platform.python_version()}, torch {torch.__version__}, NCCL {nccl}, "
        f"{platform.system()} on {platform.machine()}"
    )


def _describe_gpus():
    gpus = Counter(map(_describe_gpu, range(torch.cuda.device_count())))
    major, minor = _driver_version()
    driver = f"driver for CUDA {major}.{minor}" if major else "no NVIDIA driver"
    return "; ".join([*(f"{count} x {gpu}" for gpu, count in gpus.items()), driver])


def _describe_gpu(index):
    major, minor = torch.cuda.get_device_capability(index)
    _, total_bytes = torch.cuda.mem_get_info(index)
    return f"{torch.cuda.get_device_name(index)} (compute capability {major}.{minor}, {total_bytes / 1e9:.0f} GB)"
