"""Compiling a model once for every batch size, and for every arrangement of islands.

Under `decent join` both change with the members, and all machines would wait for each new graph. Fixed runs keep their
static shapes. `python -m decent bench dynamic-batch` measures the difference.
"""

from importlib import import_module
from typing import TypeGuard

import torch
from torch import Tensor, nn

MIN_DYNAMIC_BATCH_SIZE = 2  # torch.compile gives a batch of one sequence a graph of its own.


class DynamicBatch:
    """Marks the batch dimension of a backend's inputs as dynamic, before they reach the compiled module inside.

    A batch of one is computed as two equal sequences, which have the same mean loss and gradient.
    """

    def __init__(self, backend: nn.Module) -> None:
        self._doubles_single_sequences = True
        backend.register_forward_pre_hook(self._mark_inputs)

        # Under DDP, the compiler would split the graph, so that an island's all-reduce overlaps with backward.
        torch._dynamo.config.optimize_ddp = False

        # On a GPU, it would fuse a norm's reductions only from some batch size on, and so need a graph on either side.
        triton_config = import_module("torch._inductor.config").triton
        if hasattr(triton_config, "mix_order_reduction_non_strict_mode"):  # It is not public, so a version may lack it.
            triton_config.mix_order_reduction_non_strict_mode = True

    def limit_to(self, micro_batch_size: int) -> None:
        """Note the most sequences that the device takes at a time. If that is one, no batch is doubled."""
        self._doubles_single_sequences = micro_batch_size > 1

    def _mark_inputs(self, _backend: nn.Module, inputs: tuple[object, ...]) -> tuple[object, ...]:
        has_targets = len(inputs) > 1 and isinstance(inputs[1], Tensor)
        may_double = self._doubles_single_sequences and has_targets  # Without them, the caller wants the logits.
        return tuple(mark_batch(x, may_double=may_double) if _is_batch(x) else x for x in inputs)


def mark_batch(batch: Tensor, *, may_double: bool = False) -> Tensor:
    """Return a copy with a dynamic first dimension. A view would tie the graph to the shape of its base."""
    n_copies = MIN_DYNAMIC_BATCH_SIZE if may_double and len(batch) == 1 else 1
    copy = torch.cat([batch] * n_copies)
    torch._dynamo.maybe_mark_dynamic(copy, 0)
    return copy


def _is_batch(x: object) -> TypeGuard[Tensor]:
    return isinstance(x, Tensor) and x.ndim > 1
