"""A log_dir as a group of ranks sees it: one in all if it is shared, or one per node if it is local."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Disk:
    """The directory that is one rank's log_dir."""

    ranks: tuple[int, ...] = (0,)  # all ranks whose log_dir is this directory

    # Whether the writer reaches rank 0's log_dir through a mount of its own, as with a bucket.
    shares_first_bucket: bool = False

    # Whether another node may write this disk's log and metrics too, because the caches of their mounts hide it.
    may_share_records: bool = False

    @property
    def writer(self) -> int:
        """The rank that writes the files which the ranks of this disk share."""
        return min(self.ranks)
