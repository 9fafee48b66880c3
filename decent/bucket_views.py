"""Lets DDP accumulate gradients in its buckets, which saves a copy of the model.

With gradient_as_bucket_view, a synchronized backward pass moves each gradient into its part of a bucket, its view.
zero_grad() drops these views, and a pass under no_sync() allocates new gradients beside the idle buckets.
"""

from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn

BucketViews = dict[Tensor, Tensor]  # by parameter


def find_bucket_views(module: nn.Module, rebuild_buckets: Callable[[], None]) -> BucketViews:
    """Return each parameter's view of the new buckets, or none if DDP has kept its old ones.

    DDP has no getter for the views. But when it builds its buckets, it replaces each existing gradient with its view.
    """
    parameters = [p for p in module.parameters() if p.requires_grad and p.grad is None]
    placeholders = {p: p.new_zeros(()).expand_as(p) for p in parameters}  # These take no memory.
    for p, placeholder in placeholders.items():
        p.grad = placeholder

    rebuild_buckets()

    views: BucketViews = {}
    for p, placeholder in placeholders.items():
        if p.grad is not None and p.grad is not placeholder:
            views[p] = p.grad
        p.grad = None
    return views


@contextmanager
def moving_gradients_into(views: BucketViews) -> Generator[None]:
    """Make the block's backward passes move each new gradient into its view. An unused parameter keeps None."""

    def move(p: Tensor) -> None:
        if p.grad is not None and p.grad is not views[p]:
            with torch.no_grad():
                p.grad = views[p].copy_(p.grad)

    with ExitStack() as hooks:
        for p in views:
            if p.requires_grad and p.grad is None:
                hooks.enter_context(p.register_post_accumulate_grad_hook(move))
        yield
