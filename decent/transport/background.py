"""Running an exchange in the background of compute: in a thread under gloo, on its own CUDA stream under NCCL."""

import atexit
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Protocol

import torch

from decent.ranks.waiting import fulfill, start_daemon, wait_for_future, wait_for_gpu

Job = tuple[Future[None], Callable[[], None]]


class Background(Protocol):
    def run(self, function: Callable[[], None]) -> None:
        """Start a function and return at once. The previous one must have been waited for."""
        ...

    def wait(self) -> float:
        """Wait until the function is done, and raise its error. Return the seconds for which compute stood still."""
        ...


class Thread:
    """Runs one function at a time in a daemon thread. gloo's calls release the GIL while they wait."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._running: Future[None] | None = None

        jobs = self._jobs
        start_daemon(lambda: _serve(jobs), name="gossip")
        weakref.finalize(self, jobs.put, None).atexit = False
        _threads.add(self)

    def run(self, function: Callable[[], None]) -> None:
        self._running = Future()
        self._jobs.put((self._running, function))

    def wait(self) -> float:
        start_s = time.perf_counter()
        if self._running is not None:
            wait_for_future(self._running)
        return time.perf_counter() - start_s


_threads: weakref.WeakSet[Thread] = weakref.WeakSet()


def _serve(jobs: SimpleQueue[Job | None]) -> None:
    while job := jobs.get():
        fulfill(*job)
        del job  # An idle thread must not keep a model alive.


@atexit.register
def _finish_exchanges() -> None:
    """Let exchanges in flight finish before Python shuts down. The peers still need them."""
    for thread in list(_threads):
        with suppress(Exception):
            thread.wait()


class CudaStream:
    """Queues a function's kernels and collectives on a stream of its own."""

    def __init__(self, device: torch.device, timeout_s: float | None) -> None:
        # With a high priority, its kernels go first whenever a multiprocessor becomes free.
        self._stream = torch.cuda.Stream(device, priority=-1)
        self._device = device
        self._timeout_s = timeout_s

    def run(self, function: Callable[[], None]) -> None:
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            function()

    def wait(self) -> float:
        # The host runs ahead of the GPU. Its wait costs nothing until the compute stream has run out of work.
        compute_stream = torch.cuda.current_stream(self._device)
        wait_for_gpu(lambda: self._stream.query() or compute_stream.query(), self._timeout_s)

        idle_since_s = time.perf_counter()
        wait_for_gpu(self._stream.query, self._timeout_s)
        return time.perf_counter() - idle_since_s


class Instant:
    """The time at which a device finishes the work that is queued on its current stream. On a CPU, that is now."""

    def __init__(self, device: torch.device) -> None:
        self._host_s = time.perf_counter()
        self._event: torch.cuda.Event | None = None
        if device.type == "cuda":
            self._event = torch.cuda.Event(enable_timing=True)
            self._event.record(torch.cuda.current_stream(device))

    @property
    def is_reached(self) -> bool:
        return self._event is None or self._event.query()

    def wait(self) -> None:
        """Wait until the device has reached this instant."""
        if self._event is not None:
            wait_for_gpu(self._event.query, timeout_s=None)

    def seconds_since(self, earlier: Instant) -> float:
        """Return the time between two instants of one device, which must have reached both."""
        if self._event is None or earlier._event is None:
            return self._host_s - earlier._host_s
        return earlier._event.elapsed_time(self._event) / 1000

    def delay_after(self, other: Instant) -> float:
        """Wait for another instant of this device, and return how much later this one was, or 0 if it was earlier."""
        other.wait()
        return max(0.0, self.seconds_since(other))


class BackwardTimer:
    """Holds the end of a step's backward pass. DDP's hook refers to this, so that it does not keep the model alive."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.ended: Instant | None = None

    def stop(self) -> None:
        self.ended = Instant(self._device)
