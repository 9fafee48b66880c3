"""The capabilities of a rank's device: precision, compilation and memory."""

import ctypes
import os
import resource
from contextlib import suppress
from pathlib import Path

import torch
from loguru import logger
from torch.amp import GradScaler

from decent.errors import first_line
from decent.ranks.world import World
from decent.run import Config
from decent.run.interfaces import Autocast

# The options of glibc's mallopt().
M_TRIM_THRESHOLD = -1
M_TOP_PAD = -2
M_MMAP_MAX = -4


def device_name(device: torch.device) -> str:
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    return str(torch.cpu.get_capabilities().get("cpu_name", "CPU"))


def has_bfloat16(device: torch.device) -> bool:
    """Return whether this process's device computes in bfloat16 natively. Emulating it is many times slower."""
    if device.type == "cuda":
        return torch.cuda.is_bf16_supported(including_emulation=False)

    capabilities = torch.cpu.get_capabilities()
    on_x86 = capabilities.get("avx512_bf16", False)
    on_arm = capabilities.get("bf16", False)
    return on_x86 or on_arm


def mixed_precision(world: World, amp: bool) -> tuple[Autocast, GradScaler]:
    """Return the autocast block for forward passes, and a gradient scaler that is enabled only for float16.

    A collective. All ranks use the same dtype, because a scaled gradient must not be averaged with an unscaled one.
    """
    device_type = world.device.type
    if device_type == "cuda":
        torch.set_float32_matmul_precision("high")  # TF32. Unlike the newer switch, this keeps older getters working.

    dtype = torch.float32
    description = "float32"
    if amp:
        all_have_bfloat16 = all(world.all_gather(has_bfloat16(world.device)))
        if all_have_bfloat16:
            dtype = torch.bfloat16
            description = "bfloat16 autocast"
        elif device_type == "cuda":
            dtype = torch.float16
            description = "float16 autocast with loss scaling (not every GPU has native bfloat16)"
        else:
            description = "float32 (not every CPU has native bfloat16)"
    logger.info(f"Precision: {description}")

    autocast = torch.autocast(device_type, dtype, enabled=dtype != torch.float32)
    return autocast, GradScaler(device_type, enabled=dtype == torch.float16)


def require_compiler(world: World) -> None:
    """Raise a ValueError if torch.compile does not work. This costs little: a model needs the same imports."""
    try:
        torch.compile(torch.neg)(torch.ones(1, device=world.device))
    except Exception as error:  # Its errors have many classes.
        compiler_errors = [line for line in str(error).splitlines() if " error: " in line]
        reason = compiler_errors[0] if compiler_errors else first_line(error)
        raise ValueError(
            f"train.compile = true needs a compiler ({reason}): install g++ and python3-dev, or set train.compile=false"
        ) from None


def require_memory(cfg: Config, world: World) -> None:
    """Raise a ValueError if the model or a batch cannot possibly fit. The estimates are lower bounds."""
    train = cfg.train
    host_bytes = _host_memory_bytes(world.local_world_size)
    on_gpu = world.device.type == "cuda"
    device_bytes = torch.cuda.mem_get_info(world.device)[1] if on_gpu else host_bytes

    n_parameters = cfg.model.n_parameters(train.context_length)
    n_copies = 2 + min(train.optim.facts.n_states)  # parameters, gradients and optimizer state, in float32
    model_bytes = 4 * n_copies * n_parameters
    if model_bytes > device_bytes:
        raise ValueError(
            f"a model with model.n_embd = {cfg.model.n_embd}, model.n_layers = {cfg.model.n_layers} and "
            f"train.context_length = {train.context_length} has {n_parameters:,} parameters and needs at least "
            f"{model_bytes / 1e9:,.1f} GB to train, but a worker has {device_bytes / 1e9:,.1f} GB: "
            "choose a smaller model"
        )

    local_slice = world.rows(train.global_batch_size)
    local_batch_size = max(1, local_slice.stop - local_slice.start)
    token_bytes = 16 * local_batch_size * train.context_length  # inputs and targets in int64
    if token_bytes > device_bytes:
        raise ValueError(
            f"train.global_batch_size = {train.global_batch_size} needs {token_bytes / 1e9:,.1f} GB for token ids "
            f"alone, but a worker has {device_bytes / 1e9:,.1f} GB: lower it (it counts sequences, not tokens)"
        )

    # A GPU finds its micro-batch size by itself.
    micro_batch_size = train.rows_per_pass(local_batch_size)
    logit_bytes = 4 * micro_batch_size * train.context_length * cfg.model.vocab_size
    if not on_gpu and model_bytes + logit_bytes > host_bytes:
        raise ValueError(
            f"a micro-batch of {micro_batch_size} sequences needs at least {logit_bytes / 1e9:,.1f} GB for its logits, "
            f"but a worker has {host_bytes / 1e9:,.1f} GB: lower train.micro_batch_size or train.context_length"
        )


def _host_memory_bytes(n_workers: int) -> float:
    """Return the most memory, including swap, that each of a node's workers could get."""
    node_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with suppress(OSError, ValueError):  # Outside a container the limit is "max", or the file is missing.
        node_bytes = min(node_bytes, int(Path("/sys/fs/cgroup/memory.max").read_text()))
    with suppress(OSError, IndexError):
        swap_kib = Path("/proc/meminfo").read_text().partition("SwapTotal:")[2].split()[0]
        node_bytes += 1024 * int(swap_kib)

    address_space_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space_bytes == resource.RLIM_INFINITY:
        return node_bytes / n_workers
    return min(node_bytes / n_workers, address_space_bytes)


def keep_freed_memory() -> None:
    """Make glibc reuse freed memory instead of returning it to the system.

    Otherwise the logits are mapped anew in every step, which takes two thirds of a small model's step on a CPU.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:  # another C library
        return

    mallopt(M_MMAP_MAX, 0)
    mallopt(M_TRIM_THRESHOLD, 2**31 - 1)
    mallopt(M_TOP_PAD, 2**28)
