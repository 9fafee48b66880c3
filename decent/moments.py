"""An optimizer's momentum (its first moments), of which a fragment is exchanged in every step."""

from collections.abc import Callable

import torch
from torch import Tensor

from decent.topology import choose_part, count_moment_parts

PartOf = Callable[[Tensor], Tensor]  # returns a 1-D view of a tensor's current fragment
AfterChange = Callable[[PartOf], object]


class Moments:
    """Tracks which fragment of the momentum is being exchanged. See DecentDP.average_also for the arguments.

    Like the parameters, the momentum changes only in optimizer.step(), so averaging it between two steps is not stale.
    """

    def __init__(self, tensors: Callable[[], list[Tensor]], every: int, then: AfterChange, exact: bool) -> None:
        self.exact = exact
        self._tensors = tensors
        self._every = every
        self._after_change = then
        self._fragment_index = 0
        self._n_fragments = 1

    def count_parts(self, n_parts: int, period: int) -> int:
        """Return the number of momentum fragments, given that of the parameters and the topology's period."""
        return self._every if self.exact else count_moment_parts(self._every, n_parts, period)

    def next_round(self, step: int, n_parts: int, period: int) -> int:
        """Advance to the fragment of this step, and return the topology's round for it."""
        self._n_fragments = self.count_parts(n_parts, period)
        self._fragment_index, round_ = choose_part(step, self._n_fragments)
        return round_

    def read(self) -> Tensor:
        """Return a 1-D copy of the current fragment of all tensors."""
        values = torch.cat([self._fragment_of(tensor) for tensor in self._tensors()])
        return values.bfloat16() if self.exact else values

    def write_(self, mean: Tensor) -> None:
        """Overwrite the current fragment with `mean`, which has the layout of read() and may be padded."""
        fragments = [self._fragment_of(tensor) for tensor in self._tensors()]
        sizes = [len(fragment) for fragment in fragments]
        for fragment, values in zip(fragments, mean[: sum(sizes)].split(sizes), strict=True):
            fragment.copy_(values)

        self._after_change(self._fragment_of)

    def _fragment_of(self, tensor: Tensor) -> Tensor:
        return tensor.view(-1).tensor_split(self._n_fragments)[self._fragment_index]
