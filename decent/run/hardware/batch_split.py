"""Which sequences of the global batch each rank takes."""

from typing import NamedTuple, Self

from decent.ranks.world import World
from decent.run import Config


class BatchSplit(NamedTuple):
    """A division of the global batch into consecutive parts, one for each rank. It is the same on all ranks."""

    global_batch_size: int
    n_ranks: int
    shares: tuple[int, ...] = ()  # the proportions of the parts; () means that they are equal

    @classmethod
    def configured(cls, cfg: Config, world: World) -> Self:
        """Return the split that holds until the ranks' throughputs are measured."""
        return cls(cfg.train.global_batch_size, world.world_size, world.shares)

    @property
    def has_unequal_shares(self) -> bool:
        return len(set(self.shares)) > 1

    def rows(self, rank: int) -> slice:
        """Return a rank's slice of the global batch. Equal shares differ by one if they do not divide the batch."""
        return slice(self._first_sequence(rank), self._first_sequence(rank + 1))

    def local_batch_size(self, rank: int) -> int:
        return self._first_sequence(rank + 1) - self._first_sequence(rank)

    def mean_in_island(self, rank: int, island_size: int) -> float:
        """Return the mean local batch size in a rank's island."""
        first_rank = rank - rank % island_size
        island_batch_size = self._first_sequence(first_rank + island_size) - self._first_sequence(first_rank)
        return island_batch_size / island_size

    def _first_sequence(self, rank: int) -> int:
        shares = self.shares or (1,) * self.n_ranks
        return sum(shares[:rank]) * self.global_batch_size // sum(shares)
