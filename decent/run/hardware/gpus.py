"""Known GPUs, with peak throughput, memory and links from NVIDIA's data sheets and architecture white papers."""

import re
from typing import NamedTuple


class GPU(NamedTuple):
    pattern: str  # matches the whole name that the driver reports, without "NVIDIA "
    flops: float  # peak for dense bfloat16, per second
    memory_bytes: float
    local_bandwidth: float | None = None  # to the other GPUs of a node, in bytes per second; None if unknown


GPUS = {
    "A100": GPU(r"A100(-SXM4|-PCIE)?[- ]40GB( PCIe)?", 312e12, 40e9, 230e9),
    "A100-80GB": GPU(r"A100(-SXM4|-PCIE)?[- ]\d+GB( PCIe)?", 312e12, 80e9, 230e9),
    "H100-PCIe": GPU(r"H100 PCIe", 756e12, 80e9),
    "H100-NVL": GPU(r"H[12]00 NVL", 835e12, 94e9),
    "H100": GPU(r"H100 80GB HBM3", 989e12, 80e9, 360e9),
    "H200": GPU(r"H200|GH200 \d+GB", 989e12, 141e9, 360e9),
    "B200": GPU(r"B200", 2250e12, 180e9, 700e9),
    "A40": GPU(r"A40", 149.7e12, 48e9, 20e9),
    "L40S": GPU(r"L40S", 362e12, 48e9, 20e9),
    # The peaks are with float32 accumulation, which torch uses. They are half of those with float16 accumulation. The
    # link is an assumption: without peer-to-peer transfers, these GPUs communicate through host memory.
    "RTX3090": GPU(r"GeForce RTX 3090", 71.2e12, 24e9, 10e9),
    "RTX4090": GPU(r"GeForce RTX 4090", 165.2e12, 24e9, 10e9),
    "RTX5090": GPU(r"GeForce RTX 5090", 209.5e12, 32e9, 10e9),
}


def identify_gpu(name: str) -> str | None:
    """Return the key in GPUS for the name that the driver reports, or None if the GPU is unknown."""
    for key, gpu in GPUS.items():
        if re.fullmatch(gpu.pattern, name.removeprefix("NVIDIA ")):
            return key
    return None


def peak_flops(name: str) -> float | None:
    """Return the peak bfloat16 FLOP/s of the GPU with this name, or None if it is unknown."""
    key = identify_gpu(name)
    return GPUS[key].flops if key else None
