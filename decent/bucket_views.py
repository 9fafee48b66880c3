"""Lets DDP accumulate gradients in its buckets, which saves a copy of the model.

With gradient_as_bucket_view, a synchronized backward pass moves each gradient into its part of a bucket, its view.
zero_grad() drops these views, and a pass under no_sync() allocates new gradients beside the idle buckets.
"""

from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn


class BucketViews:
    """Each parameter's view of DDP's buckets. There are none until find() is called."""

    def __init__(self) -> None:
        self._views: dict[Tensor, Tensor] = {}
        self._is_moving = False

    def find(self, module: nn.Module, rebuild_buckets: Callable[[], None]) -> None:
        """Record the views of the new buckets, or none if DDP has kept its old ones.

        DDP has no getter for them. But when it builds its buckets, it replaces each existing gradient with its view.
        """
        parameters = [p for p in module.parameters() if p.requires_grad and p.grad is None]
        placeholders = {p: p.new_zeros(()).expand_as(p) for p in parameters}  # These take no memory.
        for p, placeholder in placeholders.items():
            p.grad = placeholder

        self._views = {}  # They would keep the old buckets allocated.
        rebuild_buckets()

        for p, placeholder in placeholders.items():
            if p.grad is not None and p.grad is not placeholder:
                self._views[p] = p.grad
            p.grad = None

    @contextmanager
    def moving_gradients(self, is_enabled: bool = True) -> Generator[None]:
        """Make the block's backward passes move each new gradient into its view, or not. The innermost block decides.

        An unused parameter keeps None.
        """
        was_moving = self._is_moving
        self._is_moving = is_enabled
        parameters = [p for p in self._views if p.requires_grad and p.grad is None] if is_enabled else []

        try:
            with ExitStack() as hooks:
                for p in parameters:
                    hooks.enter_context(p.register_post_accumulate_grad_hook(self._move))
                yield
        finally:
            self._is_moving = was_moving

    def _move(self, p: Tensor) -> None:
        view = self._views[p]
        if not self._is_moving or p.grad is None or p.grad is view:
            return
        if p.grad.requires_grad:  # It comes from create_graph=True, and a copy would lose its graph.
            return

        with torch.no_grad():
            p.grad = view.copy_(p.grad)
