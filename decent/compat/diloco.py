"""The attributes that DiLoCo inherited while it was a subclass of DecentDP, and those that its subclasses have used."""

from decent.diloco import DiLoCo
from decent.ranks.world import World
from decent.topology import Topology, build_topology


def average_also(
    self: DiLoCo, tensors: object, every: int, then: object = None, *, exact: bool = True, with_int1: bool = True
) -> None:
    """Do nothing: DiLoCo's inner optimizers have always kept their momentum local."""


def _complete_topology(self: DiLoCo) -> Topology:
    world_size = len(self.weights)
    node_size = World.from_env().local_world_size
    return build_topology("complete", world_size, 1 if world_size % node_size else node_size, shares=self._shares)


topology = property(_complete_topology)
gossip_every = property(lambda model: model.every)
global_parameters = property(lambda model: model._outer.z)
velocities = property(lambda model: model._outer.v)
