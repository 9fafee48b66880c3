"""Running a user's code on one rank alone, although it may contain collectives that would wait for the others."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode


@contextmanager
def isolated() -> Generator[None]:
    """Make this rank look like a process without a process group. A collective in the block raises an error."""
    default_group = dist.group.WORLD
    if default_group is None:
        yield
        return

    dist.group.WORLD = None
    try:
        with _WithoutCollectives():  # The code may have kept a group of its own.
            yield
    finally:
        dist.group.WORLD = default_group


class _WithoutCollectives(TorchDispatchMode):
    supports_higher_order_operators = True  # such as FlexAttention

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise RuntimeError(f"{func} was called on one rank alone")
        return func(*args, **(kwargs or {}))
