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
of the buffer. The flat buffers, averaged() and the checks for misuse are inherited from Replica.
"""

import math
from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.profiler import record_function

from decent.allreduce_dp import AllReduceDP
from decent.backend import InFlight
from decent.codes import count_parts
from decent.exchange import Exchange
from decent.moments import AfterChange, Moments
from decent.pace import Pace
from decent.ranks.groups import new_group
from decent.ranks.liveness import blame
from decent.ranks.world import World
from decent.replica import Replica
from decent.topology import build_topology


class DecentDP(Replica):
    """Wraps a module for gossip training. All ranks start with rank 0's parameters and buffers.

    Every rank must call mix() and then exchange() once in every step, even if it skips the update. The module's
    parameters must not be replaced after wrapping. Raises a ValueError if the arguments do not fit the ranks.

    Args:
        topology: who averages with whom; a name in topology.TOPOLOGIES. None picks one that suits the nodes.
        local_world_size: ranks per node. By default it is taken from the launcher.
        comm_dtype: torch.bfloat16 or torch.int8 quantizes what is sent, in a way that preserves the mean over the
            ranks. torch.int4 means int8 with twice as many fragments.
        gossip_every: the number of fragments, k. Ranks still communicate in every step, but send 1/k of the parameters.
            "auto" times the network and one step's compute, and picks the smallest k at which the two overlap.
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
        comm_dtype: torch.dtype | None = None,
        gossip_every: int | Literal["auto"] = 1,
        timeout_s: float | None = None,
        island_size: int = 1,
        example: object = None,
        shares: tuple[int, ...] = (),
        seed: int = 42,
    ) -> None:
        if gossip_every != "auto" and gossip_every < 1:
            raise ValueError(f"gossip_every = {gossip_every} must be at least 1")

        world = World.from_env()
        if local_world_size is None:
            node_sizes = set(world.all_gather(world.local_world_size))
            local_world_size = node_sizes.pop() if len(node_sizes) == 1 else 1  # If nodes differ, each rank is a node.
        self.topology = build_topology(topology, dist.get_world_size(), local_world_size, island_size, shares, seed)

        super().__init__(module, self._topology_weights(), timeout_s)
        self.island_size = island_size
        self.gossip_every = None if gossip_every == "auto" else gossip_every  # None until it has been measured
        self._comm_dtype = comm_dtype
        self._moments: Moments | None = None
        self._pace: Pace | None = None

        # The island wraps the same module, so it must not be registered as a submodule of this one.
        self._island: AllReduceDP | None = None
        if island_size > 1:
            object.__setattr__(self, "_island", self._join_island())

        self._exchange = Exchange(self.topology, self._flat, comm_dtype=comm_dtype, timeout_s=timeout_s)
        with self._blame_peers():
            world.run_with_timeout(self._connect, timeout_s)

        # Count from here on, without the traffic of connecting. An island adds its gradients to the same totals.
        self._exchange.traffic = self.traffic
        if self._island is not None:
            self._island.traffic = self.traffic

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
            if self._pace is not None and self._pace.is_timing:
                # This step ran without an exchange, to time compute alone. Choose k now, and make up for the exchange.
                self.gossip_every = self._pace.choose(self._fraction_sent)
                self._start()
            self._exchange.finish_()

    def exchange(self) -> None:
        """Start averaging the parameters, and return at once. Nothing may change them until the next mix()."""
        self._begin_exchange()
        with record_function("gossip.exchange"):
            self._start()

        if self._pace is not None and self.gossip_every is None:
            self._pace.begin()  # With "auto", nothing was started. Time the next step's compute alone.

    def wait(self) -> None:
        """Wait for the exchange in flight. Its result stays valid for the next mix()."""
        with self._blame_peers():
            self._exchange.wait()

    def average_also(
        self, tensors: Callable[[], list[Tensor]], every: int, then: AfterChange = lambda _: None, *, exact: bool = True
    ) -> None:
        """Exchange an optimizer's momentum along with the parameters.

        This helps if the update is not linear in the momentum, as Muon's is not: the mean of the ranks' updates then
        differs from the update of their mean momentum.

        Args:
            tensors: returns the tensors, which have the same sizes on all ranks.
            every: each step averages a fragment, so that all values are averaged within this many steps.
            then: runs after mix() has changed a fragment. It gets a function that returns this fragment of a tensor.
            exact: True all-reduces over all ranks in bfloat16. False gossips in int8, like the parameters.
        """
        self._moments = Moments(tensors, every, then, exact)

    @contextmanager
    def averaged(self) -> Generator[None]:
        """Make the module hold the exact mean of all ranks' models inside the block. A collective."""
        with super().averaged():
            yield

        if self._pace is not None and self._pace.is_timing:
            self._pace.begin()  # The block is not part of the step that is being timed.

    def weigh(self, shares: tuple[int, ...]) -> None:
        """Weight every rank by its local batch size from now on.

        All ranks must hold the same parameters, or be about to load a checkpoint that was saved with these shares.
        """
        self._exchange.drop()
        self.topology = replace(self.topology, shares=shares)
        self.weights = self._topology_weights()
        self._exchange.plan(self.topology)
        self._exchange.code.restart(self._flat)

    def in_flight(self) -> InFlight:
        """Return what resume_exchange() needs, besides the parameters, to restart the exchange in flight."""
        state: InFlight = {"step": self.step, "gossip_every": self.gossip_every, "kind": self._codec_signature}

        codec = self._exchange.code
        if codec.is_stateful:
            self.wait()  # The exchange updates the codec's state.
            state["past"] = dict(codec.past)
            if self.gossip_every is not None and count_parts(self.gossip_every, self._comm_dtype) == 1:
                state["past"]["averages"] = []  # Restarting the exchange recomputes all of them.
        return state

    def resume_exchange(self, in_flight: InFlight) -> None:
        """Restart the exchange that was in flight when the checkpoint was saved.

        A collective. Call it after loading the parameters and before the next mix().
        """
        with self._blame_peers():
            self._exchange.drop()
        self._resume_at(in_flight["step"])

        # With gossip_every = "auto", keep the saved choice if it still applies. Otherwise measure again.
        saved_gossip_every = in_flight["gossip_every"]
        same_setup = in_flight.get("kind") == self._codec_signature
        if self._pace is not None:
            self.gossip_every = saved_gossip_every if same_setup else None
            self._pace.cancel()
        same_fragments = saved_gossip_every == self.gossip_every

        # The int8 codec has state: its scales follow the change of each block since the last average.
        codec = self._exchange.code
        saved_codec_state = in_flight.get("past") if same_setup and same_fragments else None
        if saved_codec_state:
            codec.restart(self._flat, saved_codec_state)
        elif codec.is_stateful:
            # The saved state is unusable. Use the global mean as the reference that all ranks share.
            global_mean = [buffer.clone() for buffer in self._flat]
            self._mean_over_workers_(global_mean)
            codec.restart(global_mean)

        if same_fragments and self.step > 0:
            self._start(repeats=bool(saved_codec_state))

    def _start(self, *, repeats: bool = False) -> None:
        """Start the exchange that follows step number self.step. `repeats` means that a checkpoint had it in flight."""
        if self.gossip_every is not None:
            n_fragments = count_parts(self.gossip_every, self._comm_dtype)
            self._exchange.start(self.step, n_fragments, self._moments, repeats=repeats)

    def _join_island(self) -> AllReduceDP:
        """Return DDP over this rank's island. All ranks must create every island's group, in the same order."""
        island_groups = [
            new_group(self._device, self._timeout_s, ranks=range(first_rank, first_rank + self.island_size))
            for first_rank in range(0, dist.get_world_size(), self.island_size)
        ]
        group = island_groups[dist.get_rank() // self.island_size]
        return AllReduceDP(self.module, self._device, timeout_s=self._timeout_s, group=group)

    def _connect(self) -> None:
        """Open the connections of every round, and measure them if gossip_every is "auto"."""
        for round_ in range(self.topology.period):
            self._exchange.connect(round_)

        if self.gossip_every is None:
            self._pace = Pace(self._exchange, self.topology.period)
            self._exchange.code.restart(self._flat)  # The measurements have changed the codec's state.

    def _fraction_sent(self, gossip_every: int) -> float:
        """Return the bytes sent in one step, as a fraction of the bytes that all parameters would take."""
        n_fragments = count_parts(gossip_every, self._comm_dtype)
        n_moment_fragments = math.inf
        if self._moments is not None:
            n_moment_fragments = self._moments.count_parts(n_fragments, self.topology.period)

        bytes_per_parameter = (self._comm_dtype or self._flat[0].dtype).itemsize
        parameter_fraction = 1 / n_fragments
        momentum_fraction = 1 / bytes_per_parameter / n_moment_fragments  # A momentum value always takes one byte.
        return parameter_fraction + momentum_fraction

    def _topology_weights(self) -> list[float]:
        return [self.topology.weight_of(rank) for rank in range(self.topology.world_size)]

    @property
    def _codec_signature(self) -> str:
        """The settings on which the codec's state depends. Checkpoints store this string, so its format is fixed."""
        topology = self.topology
        node_size = topology.local_world_size if topology.name == "alternating-exp-ring" else 1
        return f"{self._comm_dtype} {topology.name} {node_size} {self.island_size}"

    def _blame_peers(self) -> AbstractContextManager[None]:
        """Return a block in which a communication failure becomes a PeerError that names the current peers."""

        def peers() -> Iterable[int]:
            return self._exchange.peers or self._all_ranks()

        return blame(self.step, peers)
