"""DDP's communication hook under gloo, whose wait the loss of a rank interrupts."""

import threading
import time
from collections.abc import Callable
from functools import partial

import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from decent.ranks.waiting import CHECK_INTERVAL_S, as_network_error, wait_until


class HostHook:
    """Runs another hook on buckets in host memory, and waits for all buckets once the last one has been started.

    DDP's own wait is not interruptible. On a CPU, the copies to and from the host do nothing.

    Args:
        average: the other hook. It is None for a single rank, and then the buckets stay on their device.
    """

    def __init__(self, average: Callable[[dist.GradBucket], Future[Tensor]] | None) -> None:
        self.average = average
        self.wait_s = 0.0  # how long the last backward pass waited for the all-reduce
        self._pending: list[tuple[Tensor, Future[Tensor], threading.Event]] = []

    def run(self, bucket: dist.GradBucket) -> Future[Tensor]:
        gradients = bucket.buffer()

        # DDP reads the results only after the last bucket, and by then they hold the averages.
        result: Future[Tensor] = Future()
        result.set_result(gradients)
        if self.average is None:
            return result

        bucket.set_buffer(gradients.cpu())
        future = self.average(bucket)
        done = threading.Event()
        future.add_done_callback(lambda _: done.set())
        self._pending.append((gradients, future, done))

        if bucket.is_last():
            self._wait_for_buckets()
        return result

    def _wait_for_buckets(self) -> None:
        start_s = time.perf_counter()
        while self._pending:
            gradients, future, done = self._pending.pop(0)
            wait_until(partial(done.wait, CHECK_INTERVAL_S))
            with as_network_error():
                average = future.wait()
            gradients.copy_(average)
        self.wait_s = time.perf_counter() - start_s
