"""hivemind's TrainingAverager as a backend of train.py: one round after another averages in the background."""

# pyright: reportMissingImports=false

import socket
import threading
import time
from concurrent.futures import Future
from pathlib import Path

import hivemind
import torch
from hivemind.compression import Float16Compression, SizeAdaptiveCompression, Uniform8BitQuantization
from hivemind.p2p import P2P
from torch import nn

from decent.files.atomic import new_file
from scripts.lab.foreign import ForeignBackend
from scripts.lab.rivals.settings import Settings

_MIN_QUANTIZED_SIZE = 2048  # Smaller tensors are sent in float16, since a codebook takes 1 kB.
_PART_BYTES = 2**16  # Small parts let a round's two halves, reducing and gathering, overlap.


class HivemindAverager(ForeignBackend):
    """One peer. It never waits for the others, and keeps the updates that it takes during a round.

    Args:
        shared_dir: where the peers leave the first one's address, and note that they have begun to average.
    """

    def __init__(self, module: nn.Module, settings: Settings, *, shared_dir: Path) -> None:
        super().__init__(module)
        self._timeout_s = settings.timeout_s
        self._update_lock = threading.Lock()
        self._round: Future[dict[object, object] | None] | None = None  # Its result has one entry for each peer.
        self._has_averaged = shared_dir / "hivemind-has-averaged"

        codec = Float16Compression()
        if settings.bits == 8:
            codec = SizeAdaptiveCompression(_MIN_QUANTIZED_SIZE, less=codec, greater_equal=Uniform8BitQuantization())

        # The averager takes its tensors from an optimizer. Autograd does not track the views in this stand-in, so a
        # round may end during a backward pass. As under `decent join`, a newcomer then gets no optimizer state.
        stand_in = torch.optim.SGD([p.data for p in module.parameters()])
        self._averager = hivemind.TrainingAverager(
            stand_in,
            dht=_connect(shared_dir / "hivemind-address"),
            prefix="benchmark",
            start=True,
            initialize_optimizer=False,
            average_parameters=True,
            average_gradients=False,
            compression=codec,
            state_compression=Float16Compression(),
            part_size_bytes=_PART_BYTES,
            target_group_size=settings.group_size,
            initial_group_bits=_initial_group_bits(settings.group_size),
            min_matchmaking_time=settings.matchmaking_s,
            request_timeout=0.75 * settings.matchmaking_s,
            next_chunk_timeout=settings.timeout_s / 2,
            allreduce_timeout=settings.timeout_s,
        )
        if self._has_averaged.exists():
            self._averager.load_state_from_peers()

    def mix(self) -> None:
        self._update_lock.acquire()

    def exchange(self) -> None:
        """Start a round, unless one is in flight."""
        super().exchange()
        self._update_lock.release()

        if self._round is not None:
            if not self._round.done():
                return
            peers = None if self._round.exception() else self._round.result()
            self.group_sizes.append(len(peers) if peers else 1)
            self._has_averaged.touch()

        self._round = self._averager.step(self._update_lock, wait=False, timeout=self._timeout_s)


def _initial_group_bits(group_size: int) -> str:
    """Return this node's first group among four nodes. Without such a key, the same pairs would form in every round."""
    node = int(socket.gethostname().removeprefix("node"))
    return str(node % 2) if group_size == 2 else ""


def _connect(address_file: Path) -> hivemind.DHT:
    """Return this node's part of the distributed hash table through which the peers find each other."""
    host = socket.gethostname()
    is_first = host == "node0"
    while not is_first and not address_file.exists():
        time.sleep(0.05)

    P2P._UNIX_SOCKET_PREFIX = "/unix/dev/shm/hivemind-"  # worker.py has made that directory temporary.
    dht = hivemind.DHT(
        initial_peers=None if is_first else [address_file.read_text()],
        host_maddrs=[f"/ip4/{socket.gethostbyname(host)}/tcp/31337"],
        start=True,
        startup_timeout=60,
        # UPnP, AutoNAT and relays would look for machines outside the lab.
        nat_port_map=False,
        auto_nat=False,
        use_relay=False,
        use_auto_relay=False,
        use_ipfs=False,
    )

    if is_first:
        with new_file(address_file) as file:
            file.write(str(dht.get_visible_maddrs()[0]).encode())
    return dht
