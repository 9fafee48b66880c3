"""The earlier class for the machines of a `decent join` run."""

from decent.join.worker import members
from decent.ranks.world import World


class Members(members.Members):
    """Also measures the links when it is created."""

    def __init__(self, world: World, n_parameters: int) -> None:
        super().__init__(world)
        self.measure_newcomers(n_parameters)
