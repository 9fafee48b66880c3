"""One exchange of streaming DiLoCo: the mean change of a fragment over all workers, in the background of compute.

Every rank owns a shard of the fragment, and averages it for all:

    1. all-to-all    e_i <- e_i + (z - x_i);    q_i = Q(e_i);    e_i <- e_i - q_i      each owner gets its shard of q_i
    2. all-gather    E   <- E + mean_i q_i;     d   = Q(E);      E   <- E - d          each owner sends its d to all

Both go directly to each peer, so the data crosses the network twice, however many ranks there are. A ring would cross
it once per rank. The fragment is sent in chunks: the first are averaged while the last are still being sent.

Small tensors (diloco/small.py) take the same two trips in the same messages, but without Q and so without errors.

The k ranks of an island hold the same parameters. Rank l of it sends only every k-th group, and only to rank l of the
other islands, so an island's link carries what a single worker's would. It then passes its part of d on to its island.

If GPUs communicate through gloo, the codec runs on the GPU, and the messages are sorted by peer in host memory. So a
chunk is copied once in each direction and phase, however many peers there are.

The error buffers e_i and E change only in finish(). Until then the exchange can be discarded, or repeated on resume.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.profiler import record_function

from decent.codecs.facts import INT2_BYTES, INT2_GROUP
from decent.diloco.state import OuterState
from decent.diloco.streaming.int2 import TwoBits
from decent.diloco.streaming.message import Message, as_groups, as_values, count_exact_rows
from decent.diloco.streaming.plan import Chunk, split_fragment
from decent.ranks.groups import CLOSED, transport_device
from decent.ranks.world import World
from decent.topology import build_topology, consecutive_ranks
from decent.transport.background import Instant, Thread
from decent.transport.channel import Channel, Handshake, Swap
from decent.transport.host_memory import choose_background, download
from decent.transport.overlapped import OverlappedExchange, Sent, Timing

# On a GPU a chunk launches about 100 kernels, and CUDA queues about 1,000 behind a message that has not arrived.
_MAX_CHUNKS_ON_CPUS = 32
_MAX_CHUNKS_WITH_GPUS = 4

_Swaps = dict[int, Swap]  # by peer


class _Transfer(NamedTuple):
    """A chunk's message, and the swaps that carry it."""

    chunk: Chunk
    message: Message
    is_small: Tensor | None  # a mask of the chunk's groups
    all_to_all: _Swaps
    all_gather: _Swaps
    within_island: _Swaps


class _Result(NamedTuple):
    """The outcome of an exchange for one chunk."""

    chunk: Chunk
    error: Tensor  # the new e_i of the groups that this rank has sent
    owner_error: Tensor  # the new E of the groups that it owns
    mean_change: Tensor  # d


class _Unquantized:
    """The codec of a single worker or island, whose changes never cross the network.

    The ranks of a single island still share their parts: after the other islands have left, their e_i differ.
    """

    def encode(self, groups: Tensor) -> Tensor:
        return groups.to(torch.float32, copy=True)

    def decode(self, message: Tensor) -> Tensor:
        return message.clone()

    def empty_message(self, groups: Tensor) -> Tensor:
        return groups.new_empty(groups.shape, dtype=torch.float32)


class FragmentExchange(OverlappedExchange):
    """Averages z - x_i over all workers, one fragment at a time. Creating it is a collective.

    Call lay_out() and weigh() first. Nothing may write to x_i or z while an exchange is in flight.

    Args:
        device: where the buffers are. The codec runs there, so only its messages pass through host memory.
        island_size: this many consecutive ranks hold the same parameters, and act as one worker.
    """

    def __init__(self, device: torch.device, island_size: int, timeout_s: float | None) -> None:
        self._device = device
        self._via = transport_device(device)
        self._rank = dist.get_rank()
        self._world_size = dist.get_world_size()
        self.island_size = island_size

        self._island = consecutive_ranks(self._rank, island_size)
        self._counterparts = range(self._rank % island_size, self._world_size, island_size)  # one in each island
        self._codec = TwoBits(device) if len(self._counterparts) > 1 else _Unquantized()

        # All ranks must cut a fragment into the same chunks, whatever their own device is.
        has_gpus = any(World.from_env().all_gather(device.type == "cuda"))
        self._max_chunks = _MAX_CHUNKS_WITH_GPUS if has_gpus else _MAX_CHUNKS_ON_CPUS

        self.topology = build_topology("complete", self._world_size, 1)  # For the tuner: all wait for each other.

        # The exchange in flight.
        self._chunks: list[Chunk] = []
        self._results: list[_Result] = []

        super().__init__(choose_background(device, timeout_s), Channel(None, self._via, timeout_s))
        self._handshake_timer = Thread()

    def lay_out(self, outer: OuterState) -> None:
        """Use the outer state's current buffers of x_i, z and e_i from now on, with E = 0."""
        self._small = outer.small if self.n_workers > 1 else ()  # A single worker quantizes nothing anyway.
        self.buffers = outer.x
        self._global_parameters = outer.z
        self._sizes = outer.sizes
        self.errors = outer.errors  # e_i
        self.owner_errors = [z.new_zeros(len(z) // self._world_size) for z in outer.z]  # E

    def weigh(self, weights: Sequence[float]) -> None:
        """Set how much each rank counts in the mean."""
        by_rank = torch.tensor(weights, dtype=torch.float32, device="cpu")
        by_island = by_rank.view(-1, self.island_size).sum(1) / by_rank.sum()
        self._weights = by_island.to(self._device, non_blocking=self._device.type == "cuda")

    @property
    def n_workers(self) -> int:
        """The number of islands, or of ranks if there are no islands."""
        return len(self._counterparts)

    @property
    def total_bytes(self) -> float:
        """The bytes that a worker sends to exchange all parameters once."""
        n_rows = sum(map(self._count_rows, self.chunks_of(0, 1)))
        return 2 * (self.n_workers - 1) / self.n_workers * n_rows * INT2_GROUP * INT2_BYTES

    @property
    def has_two_phases(self) -> bool:
        return True

    @property
    def share_in_flight(self) -> float:
        """The bytes of the exchange in flight, as a fraction of total_bytes."""
        return sum(map(self._count_rows, self._chunks)) / sum(map(self._count_rows, self.chunks_of(0, 1)))

    def fraction_sent(self, fragments: int) -> float:
        """Return the bytes of a step with this many fragments, as a fraction of total_bytes."""
        return 1 / fragments

    def chunks_of(self, fragment: int, n_fragments: int) -> list[Chunk]:
        return split_fragment(self._sizes, fragment, n_fragments, max_chunks=self._max_chunks)

    def connect(self) -> None:
        """Open the connections to all peers by sending each a zero."""
        for ranks in (self._counterparts, self._island):
            self._run(lambda ranks=ranks: self._start_handshake(ranks).wait())
            self.drop()

    def send(self, step: int, fragments: int, *, repeats: bool) -> Sent:
        """Start the exchange that follows a step, and return its size. Repeating one needs nothing special."""
        self.start(step, fragments)
        return Sent(round_=0, fraction=self.share_in_flight if self.is_timed else 0.0)

    def start(self, step: int, n_fragments: int) -> None:
        """Start exchange number `step`, for one of n_fragments fragments of each buffer, and return at once."""
        if self._channel.is_closed and self._world_size > 1:
            raise RuntimeError(CLOSED)

        self._chunks = self.chunks_of(step % n_fragments, n_fragments)
        self._run(self._exchange)

    def finish(self) -> list[tuple[Chunk, Tensor]]:
        """Wait for the exchange in flight, if there is one, and advance the error buffers. Return each chunk's d."""
        self.traffic.wait_s += self.wait()

        mean_changes = []
        for chunk, error, owner_error, mean_change in self._results:
            self._sent_groups(self.errors, chunk).copy_(error)
            self._owner_error(chunk).copy_(owner_error)
            mean_changes.append((chunk, mean_change))

        self.drop()
        return mean_changes

    def drop(self) -> None:
        """Wait for the exchange in flight, if there is one, and discard its result."""
        self.wait()
        self._chunks = []
        self._results = []

    def timing(self) -> Timing:
        """Return how long the last exchange took. It must have been started with is_timed, and waited for."""
        started, handshake_ended, ended = self._instants
        return Timing(handshake_ended.seconds_since(started), ended.seconds_since(handshake_ended))

    def _count_rows(self, chunk: Chunk) -> int:
        """Return the length of a chunk's message."""
        n_small = self._small[chunk.buffer_index].count_within(chunk.span) if self._small else 0
        return len(chunk.groups) + count_exact_rows(n_small, self.errors[chunk.buffer_index].dtype)

    def _run(self, function: Callable[[], None]) -> None:
        if self._world_size == 1:  # There is no network to wait for, and MPS must not be used from another thread.
            function()
        else:
            self._background.run(function)

    # Everything below runs in the background.

    @torch.no_grad()  # The grad mode is thread-local.
    def _exchange(self) -> None:
        with record_function("diloco.exchange"):
            started = Instant(self._via)
            handshake = self._start_handshake(self._counterparts if self.is_timed else ())

            transfers = self._expect_transfers()
            handshake.wait_until_sent()
            self._time_handshake(handshake)

            errors = [self._send_change(transfer) for transfer in transfers]
            self._handshake_timer.wait()
            owner_errors = [self._average_shard(transfer) for transfer in transfers]
            mean_changes = [self._gather_mean(transfer) for transfer in transfers]
            self._results = list(map(_Result, self._chunks, errors, owner_errors, mean_changes, strict=True))

            if self._device != self._via and self._world_size > 1:  # mix() waits for this thread, not for its stream.
                torch.cuda.current_stream(self._device).synchronize()
            assert handshake.ended is not None
            self._instants = [started, handshake.ended, Instant(self._via)]

    def _time_handshake(self, handshake: Handshake) -> None:
        """Make the handshake note when it ends. If that waited for the codec, "auto" would take it for latency."""
        if self.is_timed and self._channel.backend == "gloo":
            self._handshake_timer.run(handshake.wait)
        else:
            handshake.wait()  # Under NCCL this only orders the stream.

    def _send_change(self, transfer: _Transfer) -> Tensor:
        """Start the all-to-all of q_i, and return the new e_i."""
        chunk = transfer.chunk
        message = transfer.message
        x = chunk.of(self.buffers)
        z = chunk.of(self._global_parameters)
        sent = chunk.rows_of(self._rank, self.island_size)

        # A 16-bit x_i has started from the rounded z. That rounding is no part of its change.
        change = z.to(x.dtype).to(z.dtype) - x
        exact = None if message.small is None else change.index_select(0, message.small)

        error = as_groups(change)[sent].add_(self._sent_groups(self.errors, chunk))
        rows = self._quantize_(error, None if transfer.is_small is None else transfer.is_small[sent])
        if exact is not None:
            rows = torch.cat([rows, message.pack(exact)[message.exact_rows_of(self._rank, self.island_size)]])

        message.rows_of(self._rank, self.island_size).copy_(self._to_network(rows))
        self._send(transfer.all_to_all, partial(message.rows_of, n_ranks=self._world_size))
        return error

    def _average_shard(self, transfer: _Transfer) -> Tensor:
        """Finish the all-to-all, start the all-gather of d, and return the new E."""
        message = transfer.message
        shard = message.rows_of(self._rank, self._world_size)
        by_worker = [shard if rank == self._rank else transfer.all_to_all[rank].wait() for rank in self._counterparts]
        received = torch.stack(by_worker).to(self._device)  # (workers, rows, bytes)

        old_error = self._owner_error(transfer.chunk)
        n_groups = len(old_error)
        changes = self._codec.decode(received[:, :n_groups].flatten(0, 1))
        changes = changes.to(old_error.dtype).view(self.n_workers, *old_error.shape)
        owner_error = changes.mul_(self._weights[:, None, None]).sum(0).add_(old_error)

        owned = transfer.chunk.rows_of(self._rank, self._world_size)
        d = self._quantize_(owner_error, None if transfer.is_small is None else transfer.is_small[owned])
        if len(shard) > n_groups:
            exact_changes = message.unpack(received[:, n_groups:])  # (workers, values)
            d = torch.cat([d, message.pack(exact_changes.mul_(self._weights[:, None]).sum(0))])

        d = self._to_network(d)
        shard.copy_(d)
        self._send(transfer.all_gather, lambda _: d)
        return owner_error

    def _gather_mean(self, transfer: _Transfer) -> Tensor:
        """Finish the all-gather, share it within the island, and return d."""
        message = transfer.message
        for rank, swap in transfer.all_gather.items():
            message.rows_of(rank, self._world_size).copy_(swap.wait())

        self._send(transfer.within_island, lambda _: message.rows_of(self._rank, self.island_size))
        for rank, swap in transfer.within_island.items():
            message.rows_of(rank, self.island_size).copy_(swap.wait())

        rows = message.rows.to(self._device)
        n_groups = len(transfer.chunk.groups)
        d = as_values(self._codec.decode(rows[:n_groups]), self.errors[transfer.chunk.buffer_index].dtype)
        if message.small is not None:
            d.index_copy_(0, message.small, message.unpack(rows[n_groups:])[: len(message.small)])
        return d

    def _quantize_(self, error: Tensor, is_small: Tensor | None) -> Tensor:
        """Return Q(error), and leave in `error` what that misses. Small tensors take no part, and have no error."""
        if is_small is not None:
            error.masked_fill_(is_small, 0)
        q = self._codec.encode(error)

        error.sub_(self._codec.decode(q))
        if is_small is not None:
            error.masked_fill_(is_small, 0)  # The codec has no level for zero.
        return q

    def _expect_transfers(self) -> list[_Transfer]:
        """Post all receives at once (see transport/channel.py), in the order in which each peer will send."""
        messages = [self._new_message(chunk) for chunk in self._chunks]
        shards = [partial(message.rows_of, n_ranks=self._world_size) for message in messages]
        parts_of_island = [partial(message.rows_of, n_ranks=self.island_size) for message in messages]

        all_to_alls = [self._expect(self._counterparts, lambda _, shard=shard: shard(self._rank)) for shard in shards]
        all_gathers = [self._expect(self._counterparts, shard) for shard in shards]
        within_islands = [self._expect(self._island, part) for part in parts_of_island]

        masks = [message.find_small() for message in messages]
        return list(
            map(_Transfer, self._chunks, messages, masks, all_to_alls, all_gathers, within_islands, strict=True)
        )

    def _new_message(self, chunk: Chunk) -> Message:
        error = chunk.of(self.errors)
        return Message(
            chunk,
            like=self._codec.empty_message(as_groups(error)[:0]),
            small=self._small[chunk.buffer_index].within(chunk.span) if self._small else None,
            dtype=error.dtype,
            device=self._via if self._world_size > 1 else self._device,
        )

    def _to_network(self, rows: Tensor) -> Tensor:
        """Return rows of the codec's device on that of the messages."""
        return download(rows) if self._world_size > 1 and rows.device != self._via else rows

    def _start_handshake(self, ranks: Sequence[int]) -> Handshake:
        """Start exchanging a single zero with each of these ranks, which shows the latency."""
        zero = torch.zeros(1, device=self._via)
        swaps = self._expect(ranks, lambda _: zero)
        self._send(swaps, lambda _: zero)
        return Handshake(zero, list(swaps.values()))

    def _expect(self, ranks: Sequence[int], like: Callable[[int], Tensor]) -> _Swaps:
        """Return a swap with each other one of these ranks, which receives a tensor such as like(rank)."""
        swaps = {}
        for rank in ranks:
            if rank != self._rank:
                template = like(rank)
                allocate = partial(torch.empty, template.shape, dtype=template.dtype, device=self._via)
                swaps[rank] = self._channel.expect(allocate, to=rank, source=rank)
        return swaps

    def _send(self, swaps: _Swaps, message_to: Callable[[int], Tensor]) -> None:
        self._channel.send_together(list(swaps.values()), [message_to(rank).contiguous() for rank in swaps])

    def _sent_groups(self, buffers: list[Tensor], chunk: Chunk) -> Tensor:
        """Return a view of the groups of a chunk that this rank sends for its island."""
        return as_groups(chunk.of(buffers))[chunk.rows_of(self._rank, self.island_size)]

    def _owner_error(self, chunk: Chunk) -> Tensor:
        """Return a view of E for the groups of a chunk that this rank owns."""
        owned = chunk.groups[chunk.rows_of(self._rank, self._world_size)]
        first = owned.start // self._world_size
        return as_groups(self.owner_errors[chunk.buffer_index])[first : first + len(owned)]
