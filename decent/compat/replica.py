"""Members of Replica and DecentDP that earlier programs and subclasses use."""

from torch import nn

from decent.replica.base import Replica


def exchanged_parameters(self: Replica) -> list[nn.Parameter]:
    """Return the parameters that are in the flat buffers."""
    return list(self._layout)


frozen = property(lambda replica: replica._layout.frozen)
gossip_every = property(lambda model: model.fragments, lambda model, count: setattr(model, "fragments", count))
