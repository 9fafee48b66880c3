"""The interface that the training loop expects of a data-parallel backend: DecentDP, AllReduceDP or DiLoCo."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Literal, Protocol, TypedDict, runtime_checkable

import torch
from torch import Tensor, nn

CodecState = dict[str, list[Tensor]]

# The model of an evaluation: the mean of the workers' models, DiLoCo's global parameters, or each worker's own replica.
Scored = Literal["mean", "global", "replicas"]


class InFlight(TypedDict, total=False):
    """The state that a backend needs, besides the parameters, to resume bitwise. Checkpoints store these keys.

    They belong to the backends. A checkpoint only sets `step`, and reads `is_per_rank`.
    """

    step: int
    frozen: list[str]  # the parameters that are not exchanged; without this key, all are
    in_memory_order: bool  # Some parameters are not contiguous, and the flat buffers hold them in their memory format.
    gossip_every: int | None  # The number of fragments. None means that no exchange was in flight.
    kind: str  # comm_dtype, topology and island size; the codec state is valid only for the same ones
    past: CodecState
    is_per_rank: bool  # The ranks of an island hold different shards of `past` or `errors`, so each saves its own.
    outer: list[list[Tensor]]  # DiLoCo's global parameters and outer momentum
    outer_step: int  # Streaming: the step at which `outer` was saved. A run may go on from another one.
    errors: list[Tensor]  # Streaming: the changes that this worker has yet to send.
    owner_errors: list[Tensor]  # Streaming: the same for the mean of the shard that this rank owns.

    # These are never stored. rejoin() adds them for resume_exchange(): see decent/replica/rejoining.py.
    members_changed: bool  # The other keys were saved by other ranks than there are now.
    has_newcomers: bool  # Some rank did not train with the others just before.


def nothing_in_flight(step: int) -> InFlight:
    """Return the state with which a backend begins anew at a step, from parameters that are the same on all ranks."""
    return {"step": step, "gossip_every": None}


@dataclass
class Traffic:
    """Running totals of one rank's communication in training steps. NaN means that a total cannot be measured."""

    sent_bytes: float = 0.0  # payload, without protocol overhead
    wait_s: float = 0.0  # time for which compute stood still until other ranks' data had arrived
    is_counted: bool = True  # False means that a total of 0 is unknown, since the backend may never add to it.

    def count_all_reduce(self, n_bytes: float, n_ranks: int) -> None:
        """Add what each rank sends in a ring all-reduce (Patarasuk & Yuan 2009)."""
        self.sent_bytes += 2 * (n_ranks - 1) / n_ranks * n_bytes


class Backend(Protocol):
    """A module wrapped for data-parallel training. Every rank runs this step:

        loss.backward()      under no_sync() for all micro-batches but the last
        model.mix()
        optimizer.step()
        model.exchange()

    mix, exchange, averaged, consensus_distance, weigh and resume_exchange are collectives. A backend may also have
    an attribute `traffic` of type Traffic, which the log then reports, as it does `fragments`. For `decent join`, it
    may implement Rejoinable of decent/replica/rejoining.py, and EvaluatesLocally.
    """

    module: nn.Module
    island_size: int  # how many consecutive ranks hold identical parameters
    step: int  # calls of exchange() so far
    # On a GPU, an event recorded after the last update, for which an emergency checkpoint waits. None on a CPU.
    last_change: torch.cuda.Event | None

    def __call__(self, *args: Any, **kwargs: Any) -> Any: ...

    def no_sync(self) -> AbstractContextManager[None]:
        """Keep the gradients of the block's backward passes local."""
        ...

    def mix(self) -> None:
        """Wait for the communication that overlapped with this step's compute, and apply its result."""
        ...

    def exchange(self) -> None:
        """Start, or carry out, the communication that follows an update."""
        ...

    def averaged(self) -> AbstractContextManager[None]:
        """Make the module hold the mean of all ranks' parameters inside the block."""
        ...

    def consensus_distance(self) -> float:
        """Return the root mean square distance of the ranks' parameters from their mean."""
        ...

    def weigh(self, shares: tuple[int, ...]) -> None:
        """Weight every rank by its local batch size in all averages from now on."""
        ...

    def in_flight(self) -> InFlight:
        """Return the state to store in a checkpoint, between exchange() and the next mix()."""
        ...

    def resume_exchange(self, in_flight: InFlight) -> None:
        """Continue from a checkpoint whose parameters have just been loaded."""
        ...

    # The rest is inherited from nn.Module.

    def parameters(self) -> Iterator[nn.Parameter]: ...

    def zero_grad(self) -> None: ...

    def train(self) -> object: ...

    def eval(self) -> object: ...


@runtime_checkable
class EvaluatesLocally(Protocol):
    """The additions to Backend with which an evaluation on a slow link sends no model. Both are collectives."""

    def unaveraged(self) -> AbstractContextManager[Scored]:
        """Make the module hold the best model that this rank has without averaging. Yield which one that is."""
        ...

    def estimate_consensus_distance(self) -> float:
        """Return consensus_distance(), as a sample of the parameters gives it."""
        ...
