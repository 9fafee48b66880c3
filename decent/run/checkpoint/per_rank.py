"""Which parts of `stateful` differ between the ranks of an island, or of a DDP run, so that each must save its own.

Those ranks have the same parameters and gradients, and so usually the same state, which one of them saves for all. But
an optimizer may give each rank some of the parameters to update, and a data reader has a position per rank. So the
ranks compare fingerprints of all parts that might differ.
"""

import hashlib
import pickle
from collections.abc import Mapping, Sequence

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from decent.ranks.collectives import checksum

# An installed package has `optim` as `decent.optim`.
_SHIPPED_OPTIMIZERS = {"torch.optim.adamw.AdamW", "optim.accum_adamw.AccumAdamW", "optim.muon.Muon"}


def may_differ(part: object, module: nn.Module) -> bool:
    """Return whether a part's state may differ between ranks that all-reduce the gradients of a module."""
    if not isinstance(part, Optimizer):
        return type(part) is not GradScaler

    kind = f"{type(part).__module__}.{type(part).__qualname__}".removeprefix("decent.")
    updated = {p for group in part.param_groups for p in group["params"]}
    trainable = {p for p in module.parameters() if p.requires_grad}
    updates_whole_module = trainable <= updated <= set(module.parameters())
    return not (kind in _SHIPPED_OPTIMIZERS and updates_whole_module)


def fingerprint(state: object) -> str:
    """Return a digest of a state. It depends on neither the devices of its tensors nor the order of its keys."""
    if isinstance(state, Tensor):
        contents = (state.dtype, state.shape, checksum([state.contiguous()]))
    elif isinstance(state, dict):
        contents = sorted(fingerprint(item) for item in state.items())
    elif isinstance(state, set):
        contents = sorted(fingerprint(item) for item in state)
    elif isinstance(state, list | tuple):
        contents = [fingerprint(item) for item in state]
    else:
        contents = pickle.dumps(state)
    return hashlib.blake2b(repr(contents).encode(), digest_size=8).hexdigest()


def select_differing(fingerprints: Sequence[Mapping[str, str]], island_size: int) -> list[str]:
    """Return the names of the parts of which some rank has another state than the first rank of its island.

    Args:
        fingerprints: by rank and name. A rank that has no state of a part to offer makes do with the first rank's.
    """
    names = set()
    for rank, own in enumerate(fingerprints):
        first = fingerprints[rank - rank % island_size]
        names.update(name for name in own if own[name] != first.get(name))
    return sorted(names)
