"""The fit between a torch build and a machine's GPUs and their driver."""

import ctypes
import glob
import os
import re
import socket
from collections.abc import Mapping

import torch

from decent.errors import first_line

# PyTorch stopped building for CUDA 12, which runs on older drivers and on V100s, with version 2.15.
_USE_EARLIER_RELEASE = "use version 0.16 of this project (docs/upgrading.md#going-back)"
_OLDEST_ARCHITECTURE_OF_CUDA_12 = 50

WSL_DEVICE_FILE = "/dev/dxg"
GPU_DEVICE_FILES = ("/dev/nvidia[0-9]*", WSL_DEVICE_FILE)
AMD_DEVICE_FILE = "/dev/kfd"

VISIBILITY_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


def is_under_wsl() -> bool:
    """Return whether Windows' driver manages the GPUs, as it does under WSL 2 and in containers there."""
    return os.path.exists(WSL_DEVICE_FILE)


def explain_unusable_job_gpus(env: Mapping[str, str]) -> str:
    """Return one line of advice if SLURM has given this job GPUs of which torch can use none, and "" otherwise.

    Outside SLURM, a GPU is no sign that the user wants it: many laptops have one from AMD.
    """
    if torch.cuda.is_available() or not _job_has_gpus(env) or _are_gpus_hidden(env):
        return ""

    advice = _explain_wrong_build()
    if advice:
        return advice

    if torch.version.cuda is None and torch.version.hip is None:  # a CPU build, on a node that shows no GPU
        return ""
    return (
        f"{socket.gethostname()} has given this job GPUs, but torch cannot start them ({_find_start_failure()}): "
        "check that node's driver, and that a container gets the GPUs and their libraries, or set train.device=cpu"
    )


def explain_fallback_to_cpu() -> str | None:
    """Return a warning if this machine's GPU does not start, for a worker that would have used it."""
    if torch.cuda.is_available() or _are_gpus_hidden(os.environ):
        return None

    # WSL has its device file for any vendor's GPU, so only NVIDIA's driver is evidence there.
    has_nvidia_gpu = _has_nvidia_gpu() and (not is_under_wsl() or _driver_version() != (0, 0))
    fits_nvidia_gpu = torch.version.cuda is not None and has_nvidia_gpu
    fits_amd_gpu = torch.version.hip is not None and _can_open(AMD_DEVICE_FILE)
    if not fits_nvidia_gpu and not fits_amd_gpu:
        return None
    return f"{socket.gethostname()} trains on the CPU, because torch cannot start its GPU: {_find_start_failure()}"


def _find_start_failure() -> str:
    """Return torch's reason for having no GPU."""
    try:
        torch.cuda.init()
    except (RuntimeError, AssertionError) as error:
        return first_line(error)
    return "torch finds no GPU"


def _explain_wrong_build() -> str:
    """Return one line of advice if torch is not built for the vendor of the job's GPUs, and "" otherwise."""
    has_nvidia_gpu = _has_nvidia_gpu()
    has_only_amd_gpus = _can_open(AMD_DEVICE_FILE) and not has_nvidia_gpu
    if has_nvidia_gpu and torch.version.cuda is None:
        vendor = "NVIDIA"
        platform = "CUDA"
    elif has_only_amd_gpus and torch.version.hip is None:
        vendor = "AMD"
        platform = "ROCm"
    else:
        return ""

    return (
        f"{socket.gethostname()} has given this job {vendor} GPUs, which torch {torch.__version__} cannot use: "
        f"replace it with torch's build for {platform} (https://pytorch.org/get-started/locally/), "
        "or set train.device=cpu"
    )


def explain_old_driver(visible: str | None) -> str:
    """Return one line of advice if torch sees no GPU because the driver is too old, and "" otherwise.

    `visible` is CUDA_VISIBLE_DEVICES. A user who hides the GPUs wants the CPU, and gets no advice.
    """
    needed_version = torch.version.cuda
    if torch.cuda.is_available() or needed_version is None or _hides_all_gpus(visible) or not _has_nvidia_gpu():
        return ""

    # A driver runs all builds of its own major version.
    major, minor = _driver_version()
    if not 0 < major < int(needed_version.partition(".")[0]):
        return ""

    remedy = f"install a newer driver, {_USE_EARLIER_RELEASE}" if major == 12 else "install a newer driver"
    return (
        f"{socket.gethostname()} has an NVIDIA driver for CUDA {major}.{minor}, but torch needs {needed_version} "
        f"to use its GPUs: {remedy}, or set CUDA_VISIBLE_DEVICES= to run on the CPU"
    )


def explain_old_gpu(device: torch.device) -> str:
    """Return one line of advice if this build of torch has no kernels for the GPU, and "" otherwise."""
    if device.type != "cuda":
        return ""

    kernels = re.findall(r"(sm|compute)_(\d+)", str(torch.cuda.get_arch_list()))
    if not kernels:  # a build for AMD's GPUs
        return ""
    oldest = min(int(number) for _, number in kernels)
    newest = max(int(number) for _, number in kernels)

    # Machine code ("sm") runs within its major version. The driver can compile PTX ("compute") for any later GPU.
    major, minor = torch.cuda.get_device_capability(device)
    architecture = 10 * major + minor
    has_ptx = any(kind == "compute" for kind, _ in kernels)

    if architecture < oldest:
        limit = f"needs at least {oldest / 10:.1f}"
        remedy = _USE_EARLIER_RELEASE if architecture >= _OLDEST_ARCHITECTURE_OF_CUDA_12 else "use a newer GPU"
    elif major > newest // 10 and not has_ptx:
        limit = f"ends at {newest / 10:.1f}"
        remedy = "install a newer version of torch"
    else:
        return ""

    return (
        f"{socket.gethostname()} has a GPU of compute capability {major}.{minor}, but this build of torch {limit}: "
        f"{remedy}, or set CUDA_VISIBLE_DEVICES= to run on the CPU"
    )


def _driver_version() -> tuple[int, int]:
    """Return the major and minor CUDA version that the driver supports, or zeros if there is no driver."""
    version = ctypes.c_int()  # 12040 means 12.4
    try:
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
    except OSError:  # A container may lack the library.
        return 0, 0
    return version.value // 1000, version.value % 1000 // 10


def _job_has_gpus(env: Mapping[str, str]) -> bool:
    return env.get("SLURM_GPUS_ON_NODE", "") not in ("", "0")


def _are_gpus_hidden(env: Mapping[str, str]) -> bool:
    return any(_hides_all_gpus(env.get(name)) for name in VISIBILITY_VARIABLES)


def _hides_all_gpus(visible: str | None) -> bool:
    return visible is not None and not re.match(r"\d|GPU-|MIG-", visible)


def _has_nvidia_gpu() -> bool:
    return any(_can_open(device) for pattern in GPU_DEVICE_FILES for device in glob.glob(pattern))


def _can_open(device: str) -> bool:
    """Return whether this job may use a GPU. SLURM leaves other jobs' GPUs in /dev, but refuses to open them."""
    try:
        os.close(os.open(device, os.O_RDWR))
    except OSError:
        return False
    return True
