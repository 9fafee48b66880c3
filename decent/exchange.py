"""One gossip exchange: averaging a fragment of the parameters with this step's peers, in the background of compute.

    start      begin sending the fragment, and return to training
    finish_    x_i <- sum_j W[i,j] x_j, with the weights from topology.py

The communication is written as ordinary blocking calls, which run in a thread (gloo) or on a CUDA stream (NCCL). The
algorithm depends on who averages:

* Two ranks send each other chunks, with several in flight, so that the link is busy in both directions.
* Two nodes split the fragment into one shard per local rank. Rank l reduces shard l over its node, exchanges it with
  rank l of the other node, and broadcasts the average to its node. So the parameters leave each node only once.
* Two islands do the same without the reduction, because an island's ranks already hold the same parameters.
* Any larger group uses an all-reduce.

From large to small: a buffer holds all parameters of one dtype, a fragment is what one step exchanges, a shard is one
rank's part of a fragment, a chunk is one message, and a block is 1,024 parameters that share an int8 scale.

The codec (codes.py) decides what goes on the wire. In int8, a parameter x becomes the integer q = round(x / scale), and
only the low 8 bits of q are sent. The receiver picks the q with those bits that is closest to its own x / scale, which
is correct while the two ranks differ by less than 127 scales. To guarantee that, the ranks first compare how much each
block has changed lately, and derive its scale from that (modulo.py).
"""

import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import pad
from torch.profiler import record_function

from decent import background
from decent.backend import Traffic
from decent.codes import INT4, AbsmaxInt8, Cast, Codec, ModuloInt8, ParameterCodec
from decent.moments import Moments
from decent.ranks.groups import CLOSED, close_at_end, new_group
from decent.ranks.waiting import as_network_error
from decent.topology import BLOCK, Group, Topology, choose_part, plan_group

MIN_CHUNK_NUMEL = {"gloo": 2**18, "nccl": 2**24}  # Every message has a fixed cost.

# A chunk launches up to 41 kernels and CUDA queues about 1,000, so on a GPU a shard has at most 20 chunks.
MIN_CHUNK_FRACTION = {"gloo": 0, "nccl": 1 / 20}

CHUNKS_IN_FLIGHT = 9


class PendingChunk(NamedTuple):
    """A chunk whose send and receive have been posted but not yet waited for."""

    span: slice
    sent: Tensor
    received: Tensor
    scales: Tensor | None
    works: list[dist.Work]


class Exchange:
    """Averages fragments of flat buffers over the groups of a topology. Creating it is a collective.

    A buffer's length must be a multiple of BLOCK * world size. Nothing may write to it while an exchange is in flight.
    Raises a ValueError if the topology cannot send comm_dtype.
    """

    def __init__(
        self,
        topology: Topology,
        buffers: list[Tensor],
        *,
        comm_dtype: torch.dtype | None = None,
        timeout_s: float | None = None,
    ) -> None:
        if comm_dtype is not None and topology.name == "complete":
            # Rounding inside an all-reduce would move the mean in every step, by as much as an update does.
            raise ValueError(f'topology "complete" cannot send {comm_dtype}: use "exp" or "ring", or send float32')

        self._buffers = buffers
        self._comm_dtype = comm_dtype
        self._backend = dist.get_backend()
        self.plan(topology)

        self.traffic = Traffic()
        self.peers: tuple[int, ...] = ()  # the ranks in the exchange in flight, including this one
        self._write_backs: list[Callable[[], object]] = []  # Each copies one average of that exchange into place.
        self._in_flight_traffic = Traffic()

        device = buffers[0].device
        self._background: background.Background
        self._world_group: dist.ProcessGroup | None
        if device.type == "cuda":
            self._background = background.CudaStream(device, timeout_s)
            self._world_group = dist.group.WORLD
        else:
            # gloo matches calls by their order, so the thread cannot share a group with the rest of the program.
            self._background = background.Thread()
            self._world_group = new_group(device, timeout_s)
        close_at_end(self._close)

        self._process_groups = {
            ranks: self._world_group if len(ranks) == topology.world_size else new_group(device, timeout_s, ranks)
            for ranks in list_collectives(topology)
        }

    def plan(self, topology: Topology) -> None:
        """Use this topology from now on. Only its weights may differ from the previous one's."""
        self._topology = topology
        self._round_plans = [plan_group(topology, round_, dist.get_rank()) for round_ in range(topology.period)]

        uses_int8 = self._comm_dtype in (torch.int8, INT4)
        self.code: ParameterCodec = ModuloInt8(topology, self._buffers) if uses_int8 else Cast(self._comm_dtype)

    def connect(self, round_: int) -> None:
        """Open the connections of a round by exchanging a few zeros."""
        group = self._round_plans[round_]
        self.peers = group.ranks
        zeros = self._buffers[0].new_zeros(len(group.shard_owners) * BLOCK)
        self._background.run(partial(self._average, group, zeros, out=zeros.clone(), codec=Cast()))
        self.drop()

    @torch.no_grad()
    def start(self, step: int, n_parts: int = 1, moments: Moments | None = None, *, repeats: bool = False) -> None:
        """Start exchange number `step`, for one of n_parts fragments of each buffer, and return at once.

        `repeats` means that the run resumes from a checkpoint that had this exchange in flight.
        """
        if self._world_group is None and dist.get_world_size() > 1:
            raise RuntimeError(CLOSED)

        # The parameters and the momentum go through their fragments at different speeds, so their rounds may differ.
        period = self._topology.period
        fragment_index, round_ = choose_part(step, n_parts)
        momentum_round = round_ if moments is None else moments.next_round(step, n_parts, period)
        group = self._round_plans[round_ % period]
        momentum_group = self._round_plans[momentum_round % period]

        if moments is not None and moments.exact:
            self.peers = tuple(range(self._topology.world_size))
        else:
            peers = {*group.ranks, *group.shard_owners, *momentum_group.ranks, *momentum_group.shard_owners}
            self.peers = tuple(sorted(peers))

        @torch.no_grad()  # The grad mode is thread-local.
        def exchange() -> None:
            with record_function(f"gossip.{group.kind}"):
                if moments is not None:
                    self._exchange_momentum(momentum_group, moments)
                for buffer_index, buffer in enumerate(self._buffers):
                    fragment = self._topology.slice_of(fragment_index, n_parts, len(buffer))
                    self._exchange_fragment(group, buffer_index, fragment, repeats=repeats)

        self._background.run(exchange)

    def wait(self) -> float:
        """Wait for the averages, and raise the exchange's error. Return the seconds for which compute stood still."""
        stall_s = self._background.wait()
        self.traffic.sent_bytes += self._in_flight_traffic.sent_bytes
        self._in_flight_traffic = Traffic()
        return stall_s

    @torch.no_grad()
    def finish_(self) -> None:
        """Wait for the exchange in flight, if there is one, and overwrite its fragments with their averages."""
        self.traffic.wait_s += self.wait()
        for write_back in self._write_backs:
            write_back()
        self.drop()

    def drop(self) -> None:
        """Wait for the exchange in flight, if there is one, and discard its averages."""
        self.wait()
        self.peers = ()
        self._write_backs = []

    def _close(self) -> None:
        """Release the process groups once the exchange in flight has ended. Its averages stay available."""
        with suppress(Exception):  # Either mix() has raised it already, or nobody needs the result.
            self.wait()
        self._world_group = None
        self._process_groups = {}

    # Everything below runs in the background.

    def _exchange_fragment(self, group: Group, buffer_index: int, fragment: slice, *, repeats: bool) -> None:
        x = self._buffers[buffer_index][fragment]
        codec = self.code

        # A rank without a peer in this round has nothing to do, unless its codec must record the round.
        if len(x) == 0 or (group.kind == "stay" and not codec.is_stateful):
            return

        # For int8, agree with the peers on a scale per block. Other codecs only allocate the output here.
        compare = partial(self._compare_bounds, group)
        average, scales = codec.agree(x, buffer_index, fragment, self._chunk_size(len(x)), compare, repeats=repeats)
        self._average(group, x, out=average, codec=codec, scales=scales)
        self._write_backs.append(partial(x.copy_, average))

    def _exchange_momentum(self, group: Group, moments: Moments) -> None:
        if group.kind == "stay" and not moments.exact:
            return

        x = moments.read()  # a copy
        x = pad(x, (0, -len(x) % (len(group.shard_owners) * BLOCK)))
        if moments.exact:
            self._all_reduce(x, self._topology.weight_of(dist.get_rank()), self._world_group, out=x)
        else:
            self._average(group, x, out=x, codec=AbsmaxInt8())
        self._write_backs.append(partial(moments.write_, x))

    def _average(self, group: Group, x: Tensor, *, out: Tensor, codec: Codec, scales: Tensor | None = None) -> None:
        """Write the weighted mean of x over the group to `out`. Each rank of a node or island averages one shard."""
        if group.kind == "stay":
            out.copy_(x)
            return

        n_shards = len(group.shard_owners)
        local = group.shard_owners.index(dist.get_rank())
        x_shards = x.view(n_shards, -1)
        out_shards = out.view(n_shards, -1)
        chunks = self._split_into_chunks(x_shards.shape[1])
        if scales is not None:
            scales = scales.view(len(scales), n_shards, -1)[:, local]  # (peers, blocks of the local shard)

        # Between nodes, first sum each shard over the node. Later chunks are summed while earlier ones are being sent.
        node_sums = []
        if group.kind == "two_nodes":
            torch.mul(x_shards, group.ours, out=out_shards)
            node_sums = [self._for_each_shard(dist.reduce, group, out_shards[:, chunk]) for chunk in chunks]
            x_shards = out_shards

        # As soon as a chunk is averaged, broadcast it to the other ranks of the node or island.
        broadcasts: list[dist.Work] = []

        def share(chunk: slice) -> None:
            if n_shards > 1:
                broadcasts.extend(self._for_each_shard(dist.broadcast, group, out_shards[:, chunk]))

        if group.kind == "all_reduce":
            self._all_reduce(x_shards[local], group.ours, self._process_groups[group.ranks], out=out_shards[local])
            for chunk in chunks:
                share(chunk)
        else:
            self._average_with_peer(
                group,
                x_shards[local],
                out=out_shards[local],
                codec=codec,
                scales=scales,
                node_sums=node_sums,
                on_averaged=share,
            )
        _wait(broadcasts)

    def _average_with_peer(
        self,
        group: Group,
        x: Tensor,
        *,
        out: Tensor,
        codec: Codec,
        scales: Tensor | None,
        node_sums: list[list[dist.Work]],
        on_averaged: Callable[[slice], None],
    ) -> None:
        """Average the shard x with the peer's, as a pipeline of chunks.

        If node_sums is not empty, x is still being summed over this node, and node_sums has one entry per chunk.
        """

        def post(index: int, span: slice) -> PendingChunk:
            if node_sums:
                _wait(node_sums[index])
                x[span].mul_(1 / len(group.shard_owners))

            chunk_scales = None if scales is None else scales[:, span.start // BLOCK : span.stop // BLOCK]
            sent = codec.encode(x[span], chunk_scales)
            self._in_flight_traffic.sent_bytes += sent.nbytes

            # Save memory by receiving straight into the output, if it has the right dtype and is not in use.
            receives_in_place = sent.dtype == x.dtype and not node_sums
            received = out[span] if receives_in_place else torch.empty_like(sent)

            # Post the receive first: under gloo it tells the peer to send, so it must not queue behind our own data.
            receive = dist.P2POp(dist.irecv, received, group.receive_from, self._world_group)
            send = dist.P2POp(dist.isend, sent, group.send_to, self._world_group)
            return PendingChunk(span, sent, received, chunk_scales, dist.batch_isend_irecv([receive, send]))

        def finish(chunk: PendingChunk) -> None:
            _wait(chunk.works)
            peer_weight = group.theirs
            codec.average(x[chunk.span], chunk.sent, chunk.received, chunk.scales, peer_weight, out=out[chunk.span])
            on_averaged(chunk.span)

        pending: deque[PendingChunk] = deque()
        for index, span in enumerate(self._split_into_chunks(len(x))):
            pending.append(post(index, span))
            if len(pending) == CHUNKS_IN_FLIGHT:
                finish(pending.popleft())
        while pending:
            finish(pending.popleft())

    def _compare_bounds(self, group: Group, bounds: Tensor) -> list[Tensor]:
        """Exchange the bounds on how much each block has changed, from which int8 derives its scales.

        Return their maximum over the ranks that sum without quantizing, followed by the bounds of each peer.
        """
        if group.kind in ("two_nodes", "all_reduce"):
            ranks = group.shard_owners if group.kind == "two_nodes" else group.ranks
            dist.all_reduce(bounds, dist.ReduceOp.MAX, group=self._process_groups[ranks])
            self._in_flight_traffic.count_all_reduce(bounds.nbytes, len(ranks))

        peers = [rank for rank in (group.send_to, group.receive_from) if rank is not None]
        peer_bounds = {rank: torch.empty_like(bounds) for rank in peers}  # In a pair both are the same rank.
        if peer_bounds:
            receives = [dist.P2POp(dist.irecv, peer_bounds[rank], rank, self._world_group) for rank in peer_bounds]
            sends = [dist.P2POp(dist.isend, bounds, rank, self._world_group) for rank in peer_bounds]
            _wait(dist.batch_isend_irecv([*receives, *sends]))
            self._in_flight_traffic.sent_bytes += len(sends) * bounds.nbytes
        return [bounds, *peer_bounds.values()]

    def _all_reduce(self, x: Tensor, weight: float, process_group: dist.ProcessGroup | None, *, out: Tensor) -> None:
        n_ranks = dist.get_world_size(process_group)
        torch.mul(x, weight / n_ranks, out=out)
        dist.all_reduce(out, group=process_group)
        self._in_flight_traffic.count_all_reduce(out.nbytes, n_ranks)

    def _for_each_shard(self, collective: Callable[..., object], group: Group, shards: Tensor) -> list[dist.Work]:
        """Start a reduce of each shard to its owner, or a broadcast from its owner.

        reduce_scatter and all_gather would do the same, but take 4 and 8 times as long under gloo.
        """
        process_group = self._process_groups[group.shard_owners]
        works = [
            collective(shard, owner, group=process_group, async_op=True)
            for owner, shard in zip(group.shard_owners, shards, strict=True)
        ]
        self._in_flight_traffic.sent_bytes += (len(shards) - 1) * shards[0].nbytes
        return cast(list[dist.Work], works)

    def _chunk_size(self, numel: int) -> int:
        n_blocks = math.ceil(numel * MIN_CHUNK_FRACTION[self._backend] / BLOCK)
        return max(MIN_CHUNK_NUMEL[self._backend], n_blocks * BLOCK)

    def _split_into_chunks(self, numel: int) -> list[slice]:
        size = self._chunk_size(numel)
        return [slice(start, start + size) for start in range(0, numel, size)]


def list_collectives(topology: Topology) -> list[tuple[int, ...]]:
    """Return the ranks of every process group that a topology needs. All ranks must create them in this order."""
    rank_sets = set()
    for round_ in range(topology.period):
        for rank in range(topology.world_size):
            group = plan_group(topology, round_, rank)
            if len(group.shard_owners) > 1:
                rank_sets.add(group.shard_owners)
            if group.kind == "all_reduce":
                rank_sets.add(group.ranks)
    return sorted(rank_sets)


def _wait(works: list[dist.Work]) -> None:
    with as_network_error():
        for work in works:
            work.wait()  # Exactly once: waiting twice for a gloo send or receive hangs.
