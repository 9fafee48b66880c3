"""The description of one machine of `decent join`, which its command gives to its agent."""

from collections.abc import Callable
from dataclasses import dataclass, field

from decent.join.attempt import Attempt
from decent.join.history import History
from decent.join.lobby import Lobby, Visitor
from decent.join.presence import Sighting
from decent.join.quarantine import Quarantine
from decent.ranks.launch import Notes

# Returns once this machine's GPUs have room for a step, and whether that took a wait. Meanwhile, it calls its argument
# about once a second with the cause.
WaitForMemory = Callable[[Callable[[str], object]], bool]


@dataclass
class TrackRecord:
    """How this machine's own workers have fared in the run, also before it last entered."""

    has_trained: bool = False
    failure_times_s: list[float] = field(default_factory=list)


@dataclass(frozen=True)
class Machine:
    """This machine's place in a run."""

    address: str
    first_address: str
    is_first: bool
    n_workers: int
    notes: Notes
    visitor: Visitor = field(default_factory=Visitor)  # how another machine has introduced itself
    lobby: Lobby = field(default_factory=lambda: Lobby({}))  # Only the first machine's has visitors.
    history: History | None = None
    before_start: Callable[[], object] = lambda: None  # runs once while the first machine's workers are held
    quarantine: Quarantine = field(default_factory=Quarantine)  # Only the first machine's has records.
    members: list[Sighting] = field(default_factory=list)  # the other machines of the first one's current round
    track_record: TrackRecord = field(default_factory=TrackRecord)
    wait_for_memory: WaitForMemory = lambda _: False  # Only the first machine's agent calls it. The others leave.

    @property
    def attempt(self) -> Attempt:
        """The phase and the outcome of this machine's current workers."""
        return Attempt(self.notes)
