"""Known GPUs, with peak throughput, memory and links from NVIDIA's data sheets, and how many sequences fit into one."""

import re
from typing import NamedTuple

from decent.run import Config

HEADROOM = 0.1  # the fraction of free memory that is left for fragmentation
MAX_LOGITS = 2**31 - 1  # Kernels switch to slower 64-bit indexing above this.

# What a gossip exchange allocates in a step, in copies of its fragment: the averages, and the encoded chunks in flight.
# The state of int8 and int1 is allocated from the start.
EXCHANGE_COPIES = {"float32": 1.0, "bfloat16": 2.3, "int8": 0.7, "int4": 0.35, "int1": 2.0, "auto": 2.0}
MOMENTUM_COPIES = 0.5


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


def rows_that_fit(free_bytes: float, row_bytes: float, logits: int) -> int:
    """Return the largest micro-batch size for a GPU, if each sequence takes row_bytes and has this many logits."""
    limit_by_memory = int((1 - HEADROOM) * free_bytes / row_bytes)
    return min(limit_by_memory, MAX_LOGITS // logits)


def optimizer_state_bytes(cfg: Config, parameter_bytes: int) -> int:
    """Return the size of the optimizer's state."""
    per_hidden_weight, per_other_weight = cfg.train.optim.facts.n_states
    embedding_bytes = min(parameter_bytes, 4 * cfg.model.n_embd * (cfg.model.vocab_size + cfg.train.context_length))
    return per_hidden_weight * (parameter_bytes - embedding_bytes) + per_other_weight * embedding_bytes


def exchange_bytes(cfg: Config, parameter_bytes: int, world_size: int = 2, local_world_size: int = 1) -> int:
    """Return the memory that the backend has yet to allocate for communication that overlaps with compute."""
    train = cfg.train
    island_size = train.workers_per_island(local_world_size)
    if not train.backend_facts.gossips or world_size == island_size:
        return 0

    copies = EXCHANGE_COPIES[train.comm_dtype]
    if train.averages_moments:
        copies += MOMENTUM_COPIES * cfg.averaged_momentum_fraction
    if train.gossip_every != "auto":
        copies /= train.gossip_every

    # "auto" begins with the state of int8, and may replace it with that of int1, which may be larger.
    if train.comm_dtype == "auto":
        n_islands = world_size // island_size
        n_rounds = max(3, (n_islands - 1).bit_length())  # A ring has up to 3 rounds, and exp has log2(islands).
        int1_copies = n_rounds * 0.5 / island_size  # one 16-bit shard per round
        int8_copies = 1
        copies += max(0.0, int1_copies - int8_copies)
    return int(copies * parameter_bytes)
