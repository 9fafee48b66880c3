"""The exchange of a GPU that communicates through gloo, and so by way of host memory.

    GPU, compute stream    update | forward, backward                          | mix
    GPU, side stream              | download |                        | upload |
    background thread                        | encode, send, average  |

The thread makes both copies and waits for them, so the training thread never does. Their host memory is pinned, which
lets the GPU's copy engines work on their own, beside the kernels of the compute stream.

Pinned memory can be scarce: users of WSL 2 report limits of 0.5 to 1 GB. torch also rounds each block up to a power of
two, and keeps it after use. Large copies then go through ordinary memory, which is slower but gives the same result.
"""

from collections.abc import Callable
from concurrent import futures

import torch
from torch import Tensor

from decent.ranks.connecting.cuda_driver import is_under_wsl
from decent.ranks.groups import transport_device
from decent.ranks.waiting import wait_until
from decent.transport.background import Background, CudaStream, Thread

_POLL_INTERVAL_S = 1e-3  # Every poll takes the GIL from the codec.
_MAX_SCARCE_BYTES = 2**26  # the largest download that is pinned if pinned memory is scarce

_pinning_has_failed = False


class ThreadBesideGpu(Thread):
    """Runs a function in a thread, on a stream of its own, once the GPU has finished the work that precedes it."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        # At equal priority, each of a codec's kernels would wait for one of forward and backward.
        self._stream = torch.cuda.Stream(device, priority=-1)

    def run(self, function: Callable[[], None]) -> None:
        ready = torch.cuda.Event(blocking=True)  # Waiting for it sleeps instead of spinning.
        ready.record(torch.cuda.current_stream(self._device))

        def run_on_stream() -> None:
            torch.cuda.set_device(self._device)  # The current device and stream are thread-local.
            torch.cuda.set_stream(self._stream)
            ready.synchronize()
            function()

        super().run(run_on_stream)

    def wait(self) -> float:
        # The host runs ahead of the GPU. Its wait costs nothing until the compute stream has run out of work.
        compute_stream = torch.cuda.current_stream(self._device)
        if (running := self._running) is not None:
            wait_until(lambda: bool(futures.wait([running], _POLL_INTERVAL_S).done) or compute_stream.query())
        return super().wait()


def choose_background(device: torch.device, timeout_s: float | None) -> Background:
    """Return what runs the exchanges of tensors on this device."""
    if device.type != "cuda":
        return Thread()
    uses_nccl = transport_device(device) == device
    return CudaStream(device, timeout_s) if uses_nccl else ThreadBesideGpu(device)


def download(x: Tensor) -> Tensor:
    """Return a copy of a GPU's tensor in host memory. It blocks only this thread."""
    prefers_pinned = x.nbytes <= _MAX_SCARCE_BYTES or not _is_pinned_memory_scarce()
    return _empty_on_host(x, prefers_pinned=prefers_pinned).copy_(x)


def start_download(x: Tensor) -> Tensor:
    """Return a copy in host memory of a tensor on any device. It is valid once that device has been synchronized.

    This is for checkpoints, whose tensors together would take all pinned memory where that is scarce.
    """
    on_host = _empty_on_host(x, prefers_pinned=x.is_cuda and not _is_pinned_memory_scarce())
    return on_host.copy_(x, non_blocking=x.is_cuda)  # An asynchronous copy is unsafe on MPS.


def _is_pinned_memory_scarce() -> bool:
    return _pinning_has_failed or is_under_wsl()


def _empty_on_host(like: Tensor, *, prefers_pinned: bool) -> Tensor:
    """Return an uninitialized tensor. torch caches pinned memory, so only the first one pays for allocating it."""
    global _pinning_has_failed

    if prefers_pinned:
        try:
            return torch.empty(like.shape, dtype=like.dtype, device="cpu", pin_memory=True)
        except RuntimeError:  # Its message says that CUDA is out of memory.
            _pinning_has_failed = True
    return torch.empty(like.shape, dtype=like.dtype, device="cpu")
