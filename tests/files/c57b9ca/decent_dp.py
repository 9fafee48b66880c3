"""Decentralized (gossip) data-parallel training: every rank has its own parameters, and averages them with a few peers.

    for each step:                     x_i  parameters of rank i
        loss.backward()                g_i  gradient at x_i, before mixing
        model.mix()                    x_i <- sum_j W[i,j] x_j, the average that arrived during forward and backward
        optimizer.step()               x_i <- x_i + update(g_i)
        model.exchange()               start sending x_i

    training     forward, backward | mix, step | forward, backward | mix, step | forward, backward | mix, step
    background                                 └───── exchange ────┘           └───── exchange ────┘

The average is made of the parameters as they were before this step. That is why mix() comes before optimizer.step():
in the other order it would overwrite the update.

All parameters are views of one flat buffer per dtype. The exchange can read that buffer during forward and backward,
which change no parameter, and it writes the averages elsewhere. On a slow network, each step exchanges only a fragment
of the buffer. The flat buffers, averaged() and the checks for misuse are in decent/replica/.
"""

from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.profiler import record_function

from decent.allreduce_dp import AllReduceDP, join_island
from decent.backend import InFlight
from decent.codecs.base import INT1, count_parts, parse_comm_dtype
from decent.codecs.factory import require_sendable
from decent.gossip.autotune import AutoTuner, Setting, first_codec
from decent.gossip.background import BackwardTimer, Instant
from decent.gossip.exchange import Exchange
from decent.gossip.momentum import AfterChange, Moments
from decent.ranks.liveness import blame
from decent.ranks.world import World
from decent.replica.base import Replica
from decent.replica.flat import find_padding
from decent.replica.wrapping import parse_count, require_valid_shares, require_wrappable
from decent.topology import Topology, build_topology, make_symmetric


class DecentDP(Replica):
    """Wraps a module for gossip training. All ranks start with rank 0's parameters and buffers.

    Every rank must call mix() and then exchange() once in every step, even if it skips the update. The module's
    parameters must not be replaced after wrapping. Raises a ValueError if the arguments do not fit the ranks.

    Args:
        topology: who averages with whom; a name in topology.TOPOLOGIES. None picks one that suits the nodes.
        local_world_size: ranks per node. By default it is taken from the launcher.
        comm_dtype: "bfloat16", "int8" or "int1", or the torch dtype of that name, quantizes what is sent, in a way that
            preserves the mean over the ranks. "int4" means int8 with twice as many fragments. "auto" measures the
            network, and takes int1 if it is too slow for int8.
        fragments: into how many pieces the parameters are split, of which each step sends one. The default is 1.
            "auto" keeps it at the smallest value with which communication overlaps with compute.
        gossip_every: the former name of `fragments`.
        timeout_s: how long to wait for a rank that does not respond. None means PyTorch's default.
        island_size: this many consecutive ranks all-reduce their gradients as in DDP, and gossip as one unit. In an
            island, every parameter needs a gradient in every step.
        shares: every rank's local batch size, if they differ. Averages are weighted by it.
        seed: for a random topology. It must be the same on all ranks.
        example: unused; kept for callers that pass later arguments by position.
    """

    def __init__(
        self,
        module: nn.Module,
        topology: str | None = None,
        local_world_size: int | None = None,
        comm_dtype: torch.dtype | str | None = None,
        gossip_every: int | Literal["auto"] = 1,
        timeout_s: float | None = None,
        island_size: int = 1,
        example: object = None,
        shares: tuple[int, ...] = (),
        seed: int = 42,
        *,
        fragments: int | Literal["auto"] | None = None,
    ) -> None:
        require_wrappable(module, timeout_s)
        if not isinstance(topology, str | None):
            raise TypeError(f"topology = {topology!r} must be a name: unlike DDP, DecentDP takes no device_ids")
        if local_world_size is not None:
            local_world_size = parse_count("local_world_size", local_world_size)
        fragments = _parse_fragments(fragments, gossip_every)
        island_size = parse_count("island_size", island_size)
        require_valid_shares(shares, dist.get_world_size())
        requested = Setting(parse_comm_dtype(comm_dtype), fragments)

        if local_world_size is None:
            local_world_size = _common_node_size(World.from_env())
        try:
            self._requested_topology = build_topology(
                topology, dist.get_world_size(), local_world_size, island_size, tuple(shares), seed
            )
        except ValueError as error:  # It names a key of the TOML files, which is an argument here.
            raise ValueError(str(error).removeprefix("train.")) from None

        # With "auto", these two may change later. fragments is None while the first choice is being measured.
        self.comm_dtype = first_codec(requested.comm_dtype, self._requested_topology)
        self.fragments = None if requested.is_auto else int(fragments)
        self.topology = self._topology_for(self.comm_dtype)
        require_sendable(self.topology, self.comm_dtype)

        settings = {
            "topology": self.topology.name,
            "comm_dtype": str(requested.comm_dtype),
            "fragments": fragments,
            "island_size": island_size,
            "seed": seed,
        }
        super().__init__(module, self._topology_weights(), timeout_s, settings)
        self.island_size = island_size
        self._requested = requested
        self._moments: Moments | None = None
        self._tuner: AutoTuner | None = None
        self._members_changed = False  # If so, the ranks began with different parameters.

        # The island wraps the same module, so it must not be registered as a submodule of this one.
        self._island: AllReduceDP | None = None
        self._backward_timer = BackwardTimer(self._device)  # Only an island uses it.
        if island_size > 1:
            object.__setattr__(self, "_island", self._join_island())

        self._exchange = Exchange(self.topology, self._flat, comm_dtype=self.comm_dtype, timeout_s=timeout_s)
        self._padding = self._find_padding()
        with self._blame_peers():
            self._open_connections(self._connect)
            if requested.is_auto:
                self._tuner = AutoTuner(self._exchange, requested, timeout_s)

        # Count from here on, without the traffic of connecting. An island adds its gradients to the same totals.
        self._exchange.traffic = self.traffic
        if self._island is not None:
            self._island.traffic = self.traffic

    @property
    def gossip_every(self) -> int | None:
        """The former name of `fragments`."""
        return self.fragments

    @gossip_every.setter
    def gossip_every(self, fragments: int | None) -> None:
        self.fragments = fragments

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        model = self.module if self._island is None else self._island
        return model(*args, **kwargs)

    def no_sync(self) -> AbstractContextManager[None]:
        """Keep the gradients of the block's backward passes local. Without islands they always are."""
        return nullcontext() if self._island is None else self._island.no_sync()

    def mix(self) -> None:
        """Wait for the exchange in flight, and replace the parameters with its averages. A collective.

        Raises a PeerError if a rank is lost, or does not respond within timeout_s.
        """
        self._begin_mix()
        if self._island is not None:
            self._island.mix()

        with record_function("gossip.mix"), self._blame_peers():
            backward_ended = self._backward_timer.ended
            if backward_ended is not None:
                self.traffic.wait_s += self._exchange.wait(backward_ended)
            if self._tuner is not None:
                self._end_compute(self._tuner, backward_ended)

            # The default rule needs no copy of the average.
            has_custom_rule = getattr(self.combine, "__func__", None) is not DecentDP.combine
            self._exchange.finish_(self.combine if has_custom_rule else None)
            for buffer, padding in zip(self._flat, self._padding, strict=False):
                buffer.index_fill_(0, padding, 0)
        self._end_mix()

    def combine(self, x: Tensor, wx: Tensor) -> Tensor:
        """Return the parameters after mixing. Override this for a mixing rule of your own; simulate() can check it.

        Args:
            x: this rank's values of the fragment that was exchanged, 1-D.
            wx: their weighted average over this round's group, sum_j W[i,j] x_j.
        """
        return wx

    def exchange(self) -> None:
        """Start averaging the parameters, and return at once. Nothing may change them until the next mix()."""
        self._begin_exchange()
        self._backward_timer.ended = None
        with record_function("gossip.exchange"), self._blame_peers():
            if self._tuner is not None and self.fragments is not None:
                self.fragments = self._tuner.adapt(self.fragments, self._moments)
            self._start()
        self._end_exchange()

        if self._tuner is not None and self.fragments is None:
            self._tuner.pace.begin()  # Nothing was started. Time the next step's compute alone.

    def wait(self) -> None:
        """Wait for the exchange in flight. Its result stays valid for the next mix()."""
        with self._blame_peers():
            self._exchange.wait()

    def average_also(
        self,
        tensors: Callable[[], list[Tensor]],
        every: int,
        then: AfterChange = lambda _: None,
        *,
        exact: bool = True,
        with_int1: bool = True,
    ) -> None:
        """Exchange an optimizer's momentum along with the parameters.

        This helps if the update is not linear in the momentum, as Muon's is not: the mean of the ranks' updates then
        differs from the update of their mean momentum.

        Args:
            tensors: returns the tensors, which have the same sizes on all ranks.
            every: each step averages a fragment, so that all values are averaged within this many steps.
            then: runs after mix() has changed a fragment. It gets a function that returns this fragment of a tensor.
            exact: True all-reduces over all ranks in bfloat16. False gossips in int8, or as signs under int1.
            with_int1: False leaves the momentum local under int1. Muon reaches a lower loss without its signs.
        """
        self._moments = Moments(tensors, int(every), then, exact, with_int1)

    @contextmanager
    def averaged(self) -> Generator[None]:
        """Make the module hold the exact mean of all ranks' models inside the block. A collective."""
        with super().averaged():
            yield

        if self._tuner is not None and self._tuner.pace.is_timing:
            self._tuner.pace.begin()  # The block is not part of the step that is being timed.

    def weigh(self, shares: tuple[int, ...]) -> None:
        """Weight every rank by its local batch size from now on.

        All ranks must hold the same parameters, or be about to load a checkpoint that was saved with these shares, or
        have just resumed after a change of members.
        """
        self._exchange.drop()
        settings = self.exchange_settings()
        self._requested_topology = self._requested_topology.with_shares(shares)
        if self._members_changed:
            self._start_unequal(settings)
        else:
            self._start_over()
        self.weights = self._topology_weights()

    def exchange_settings(self) -> InFlight:
        """Return the part of in_flight() that outlasts a change of members. It is valid after a PeerError too."""
        state = super().in_flight()
        state["gossip_every"] = self.fragments
        state["kind"] = self._codec_signature(self.comm_dtype)
        return state

    def in_flight(self) -> InFlight:
        """Return what resume_exchange() needs, besides the parameters, to restart the exchange in flight."""
        state = self.exchange_settings()

        codec = self._exchange.codec
        if codec.changes_state_in_flight:
            self.wait()
        if codec.has_sharded_state:
            state["is_per_rank"] = True
        if codec.is_stateful:
            state["past"] = self._exchange.state()
        return state

    def resume_exchange(self, in_flight: InFlight) -> None:
        """Restart the exchange that was in flight when the checkpoint was saved.

        A collective. Call it after loading the parameters and before the next mix().
        """
        with self._blame_peers():
            self._exchange.drop()
        super().resume_exchange(in_flight)

        self._members_changed = in_flight.get("members_changed", False)
        if self._members_changed:
            # A new member may bring a slower link, so "auto" then chooses again.
            self._start_unequal({} if in_flight.get("has_newcomers") else in_flight)
            return

        if self._tuner is not None:
            self._restore_choice(self._tuner, in_flight)

        same_codec = in_flight.get("kind") == self._codec_signature(self.comm_dtype)
        same_fragments = in_flight["gossip_every"] == self.fragments

        # The state of int8 and int1 describes what the peers have sent each other so far.
        saved_codec_state = in_flight.get("past") if same_codec and same_fragments else None
        if saved_codec_state:
            self._exchange.restore(saved_codec_state, self.step, count_parts(self.fragments or 1, self.comm_dtype))
        else:
            self._restart_codec_from_mean()

        if same_fragments and self.step > 0:
            self._start(repeats=bool(saved_codec_state))

    def _start(self, *, repeats: bool = False) -> None:
        """Start the exchange that follows step number self.step. `repeats` means that a checkpoint had it in flight."""
        if self.fragments is None:
            return

        n_fragments = count_parts(self.fragments, self.comm_dtype)
        self._exchange.start(self.step, n_fragments, self._moments, repeats=repeats)
        if self._tuner is not None:
            self._tuner.exchange_started(self.step, self.fragments, self._moments)

    def _has_exchange_in_flight(self) -> bool:
        return len(self._exchange.peers) > 1

    def _join_island(self) -> AllReduceDP:
        """Return DDP over this rank's island, which reports the end of each backward pass. A collective."""
        island = join_island(self.module, self.island_size, self._device, self._timeout_s)
        island.after_last_gradient(self._backward_timer.stop)
        return island

    def _connect(self) -> None:
        """Open the connections of every round."""
        for round_ in range(self.topology.period):
            self._exchange.connect(round_)

    # Changing the codec or the number of fragments. All of this is collective.

    def _end_compute(self, tuner: AutoTuner, backward_ended: Instant | None) -> None:
        """Time this step's compute. After the step that ran without an exchange, choose, and make up for that one."""
        if not tuner.pace.is_timing:
            tuner.compute_ended(backward_ended)
            return

        comm_dtype, self.fragments = tuner.choose(self._moments)
        if comm_dtype != self.comm_dtype:
            # Nothing has been exchanged yet, so int8's last averages are still the same on all ranks.
            common = self._exchange.codec.state()["averages"]
            self._use_codec(comm_dtype)
            self._exchange.restart(common)
        self._start()

    def _restore_choice(self, tuner: AutoTuner, in_flight: InFlight) -> None:
        """Keep what "auto" had chosen, if it still applies. Otherwise measure again."""
        self._start_over()
        for comm_dtype in tuner.codecs:
            if in_flight.get("kind") == self._codec_signature(comm_dtype) and in_flight["gossip_every"] is not None:
                self._use_codec(comm_dtype)
                self.fragments = tuner.keep(in_flight["gossip_every"])

    def _start_unequal(self, settings: InFlight) -> None:
        """Start the codec anew for ranks with different parameters. "auto" keeps the choice in `settings`, if any."""
        self._start_over()

        fragments = settings.get("gossip_every")
        if self._tuner is not None and fragments is not None:
            for comm_dtype in self._tuner.codecs:
                was_chosen = settings.get("kind", "").startswith(f"{comm_dtype} ")
                if was_chosen and self._can_send(comm_dtype):
                    self._use_codec(comm_dtype)
                    self.fragments = self._tuner.keep(fragments)

        # Zero is the only reference that all ranks know without sending a model.
        if self._exchange.codec.is_stateful:
            self._exchange.restart([torch.zeros_like(buffer) for buffer in self._flat])

    def _can_send(self, comm_dtype: torch.dtype | None) -> bool:
        try:
            require_sendable(self._topology_for(comm_dtype), comm_dtype)
        except ValueError:
            return False
        return True

    def _buffers_changed(self) -> None:
        self._exchange.buffers = self._flat
        self._start_over()
        self._restart_codec_from_mean()

    def _start_over(self) -> None:
        """Return to the state of a new wrapper: the first codec, and nothing chosen by "auto"."""
        self._use_codec(first_codec(self._requested.comm_dtype, self._requested_topology))
        if self._tuner is not None:
            self._tuner.forget()
            self.fragments = None

    def _use_codec(self, comm_dtype: torch.dtype | None) -> None:
        """Plan the exchange for this codec, which begins as if all ranks held the same parameters."""
        previous_rounds = self.topology.rounds
        self.comm_dtype = comm_dtype
        self.topology = self._topology_for(comm_dtype)

        self._exchange.comm_dtype = comm_dtype
        self._exchange.plan(self.topology)
        self._padding = self._find_padding()
        if self.topology.rounds != previous_rounds:
            self._open_connections(self._connect)

    def _restart_codec_from_mean(self) -> None:
        """Make the global mean the reference that all ranks share, if the codec needs one."""
        if self._exchange.codec.is_stateful:
            global_mean = [buffer.clone() for buffer in self._flat]
            self._mean_over_workers_(global_mean)
            self._exchange.restart(global_mean)

    def _topology_for(self, comm_dtype: torch.dtype | None) -> Topology:
        return make_symmetric(self._requested_topology) if comm_dtype == INT1 else self._requested_topology

    def _find_padding(self) -> list[Tensor]:
        """Return what to reset to zero after mixing: int1 moves a buffer's padding, which no checkpoint holds."""
        if not self._exchange.codec.moves_padding:
            return []
        return [find_padding(buffer, self._layout) for buffer in self._flat]

    def _topology_weights(self) -> list[float]:
        return [self.topology.weight_of(rank) for rank in range(self.topology.world_size)]

    def _codec_signature(self, comm_dtype: torch.dtype | None) -> str:
        """Return the settings on which a codec's state depends. Checkpoints store this string in a fixed format."""
        topology = self.topology
        node_size = topology.local_world_size if topology.name == "alternating-exp-ring" else 1
        return f"{comm_dtype} {topology.name} {node_size} {self.island_size}"

    def _blame_peers(self) -> AbstractContextManager[None]:
        """Return a block in which a communication failure becomes a PeerError that names the current peers."""

        def peers() -> Iterable[int]:
            return self._exchange.peers or self._all_ranks()

        return blame(self.step, peers)


def _parse_fragments(fragments: object, gossip_every: object) -> int | Literal["auto"]:
    """Return the number of fragments, under whichever of its two names it was passed."""
    if fragments is not None and gossip_every not in (1, fragments):
        raise ValueError(f"gossip_every = {gossip_every!r} is the former name of fragments = {fragments!r}: remove it")

    name, value = ("gossip_every", gossip_every) if fragments is None else ("fragments", fragments)
    return "auto" if value == "auto" else parse_count(name, value)


def _common_node_size(world: World) -> int:
    """Return the number of ranks per node. If the nodes differ, each rank counts as a node. A collective."""
    node_sizes = set(world.all_gather(world.local_world_size))
    return node_sizes.pop() if len(node_sizes) == 1 else 1
