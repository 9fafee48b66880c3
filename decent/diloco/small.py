"""The small tensors of a model, which DiLoCo moves to the workers' exact mean.

All workers move a vector such as a layer norm's gain in nearly the same way. An outer rate above 1 and outer momentum
then overshoot, and the loss spikes. With streaming, the delay of the error buffers makes that an oscillation.
The published algorithm makes no such exception: DiLoCo(exempt_small=False) is that.
"""

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

_MIN_LARGE_NUMEL = 1024


def is_small(p: Tensor) -> bool:
    """Return whether a parameter is a scalar, a vector, or any other tensor of only a few values."""
    return p.ndim < 2 or p.numel() < _MIN_LARGE_NUMEL


class SmallValues:
    """The positions in one flat buffer that belong to small tensors.

    Args:
        spans: where in the buffer each parameter lies.
    """

    def __init__(self, spans: Mapping[Tensor, slice], device: torch.device) -> None:
        ranges = sorted((span.start, span.stop) for p, span in spans.items() if is_small(p))
        self._on_host = np.concatenate([np.arange(start, stop, dtype=np.int64) for start, stop in [(0, 0), *ranges]])
        self._on_device = torch.from_numpy(self._on_host).to(device, non_blocking=device.type == "cuda")

    def count_within(self, span: slice) -> int:
        first, stop = np.searchsorted(self._on_host, [span.start, span.stop])
        return int(stop - first)

    def within(self, span: slice) -> Tensor | None:
        """Return the positions in a span, counted from its start, or None if there are none."""
        first, stop = np.searchsorted(self._on_host, [span.start, span.stop]).tolist()
        return self._on_device[first:stop] - span.start if stop > first else None
