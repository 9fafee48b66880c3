"""Known GPUs, with peak throughput, memory and links from NVIDIA's data sheets."""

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
}


def peak_flops(name: str) -> float | None:
    """Return the peak bfloat16 FLOP/s of the GPU with this name, or None if it is unknown."""
    for gpu in GPUS.values():
        if re.fullmatch(gpu.pattern, name.removeprefix("NVIDIA ")):
            return gpu.flops
    return None
