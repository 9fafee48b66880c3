"""How a save gets room on a full disk: older checkpoints give way one at a time, and then it waits for their room.

The removals come first, because they take no time, and the same pauses then serve them all.
"""

import time
from collections.abc import Callable

RELEASE_PAUSES_S = (2, 8)  # Lustre and ZFS free the room of a removed file only seconds later.


class Room:
    """One save's means of getting room on one disk. Its whole and its emergency checkpoint share the pauses.

    Args:
        remove_older: removes one older checkpoint, and returns whether any could give way.

    Attributes:
        n_pauses: how many of the pauses have passed.
    """

    def __init__(self, remove_older: Callable[[], bool]) -> None:
        self.n_pauses = 0
        self._remove_older = remove_older
        self._has_removed = False

    def note_removal(self) -> None:
        """Record that the save has removed files, whose room is worth waiting for."""
        self._has_removed = True

    def remove_or_wait(self) -> bool:
        """Remove an older checkpoint, or else pause, after a write has found the disk full. Return whether it did."""
        is_removed = self._remove_older()
        if is_removed:
            self.note_removal()
            return True

        if self._has_removed and self.n_pauses < len(RELEASE_PAUSES_S):
            time.sleep(RELEASE_PAUSES_S[self.n_pauses])
            self.n_pauses += 1
            return True
        return False
