"""The exchange of a GPU that communicates through gloo, and so by way of host memory.

    GPU, compute stream    update | forward, backward                          | mix
    GPU, side stream              | download |                        | upload |
    background thread                        | encode, send, average  |

The thread makes both copies and waits for them, so the training thread never does. Their host memory is pinned, which
lets the GPU's copy engines work on their own, beside the kernels of the compute stream.
"""

from collections.abc import Callable
from concurrent import futures

import torch
from torch import Tensor

from decent.ranks.groups import transport_device
from decent.ranks.waiting import wait_until
from decent.transport.background import Background, CudaStream, Thread

_POLL_INTERVAL_S = 1e-3  # Every poll takes the GIL from the codec.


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
    """Return a copy of a GPU's tensor in pinned memory, which torch's allocator reuses. It blocks only this thread."""
    return torch.empty(x.shape, dtype=x.dtype, device="cpu", pin_memory=True).copy_(x)
