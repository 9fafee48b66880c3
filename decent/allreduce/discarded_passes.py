"""Lets DDP with find_unused_parameters survive a trial pass, such as those that find a micro-batch size.

DDP's reducer marks each parameter that a backward pass uses, also under no_sync(), and clears the marks only in its
all-reduce. If the loop discards such a pass with zero_grad(), a marked parameter may have no gradient in the next step,
and the reducer raises "Encountered gradient which is undefined". Only a new reducer has no marks.
"""

import torch
from torch.nn.parallel import DistributedDataParallel


class DiscardedPassHook:
    """A forward pre-hook that replaces the reducer after a discarded pass. It needs no other rank."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._bucket_bytes = ddp.bucket_bytes_cap
        self._has_unreduced_pass = False

    def __call__(self, ddp: DistributedDataParallel, _inputs: object) -> None:
        is_closed = ddp.reducer is None
        if is_closed or not torch.is_grad_enabled():
            return

        was_discarded = self._has_unreduced_pass and all(p.grad is None for p in ddp.parameters())
        if was_discarded:
            self._replace_reducer(ddp)
        self._has_unreduced_pass = not ddp.require_backward_grad_sync

    def _replace_reducer(self, ddp: DistributedDataParallel) -> None:
        """Build the reducer as DDP's constructor does, with the same buckets and communication hook."""
        ddp._remove_autograd_hooks()
        vars(ddp).update(reducer=None, logger=None)  # This frees the buckets, which are as large as the model.

        # The attribute also tells torch.compile where to split the graph, and may have been changed for that.
        graph_bytes = ddp.bucket_bytes_cap
        ddp.bucket_bytes_cap = self._bucket_bytes
        parameters, expects_sparse_gradient = ddp._build_params_for_reducer()
        names = ddp._build_debug_param_to_name_mapping(parameters)
        ddp._ddp_init_helper(parameters, expects_sparse_gradient, names, static_graph=False)
        ddp.bucket_bytes_cap = graph_bytes

        if ddp._comm_hooks:
            hook, state = ddp._comm_hooks.pop()
            DistributedDataParallel.register_comm_hook(ddp, state, hook)
