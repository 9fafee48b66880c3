"""The rendezvous that `decent join` used before it had its own, and that depends on the machines' clocks."""

import math
from collections.abc import Iterable
from datetime import timedelta

import torch.distributed as dist
from torch.distributed.elastic.rendezvous import RendezvousInfo
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler, RendezvousTimeout

from decent.join.lobby import Visitor
from decent.join.machine import Machine
from decent.join.rendezvous import RUN_ID as RUN_ID

FIRST_NODE = "0-first"
_OTHER_NODE = "1-"  # The machine's description follows.
ARRIVALS_KEY = "arrivals"
MAX_NODES = 1024
HEARTBEAT_S = 5
LAST_CALL_S = 5  # how long a round of the rendezvous waits for more machines


class Rendezvous(DynamicRendezvousHandler):
    """torchrun's c10d rendezvous, in which no round counts without the first machine.

    A node whose heartbeat was late, after a stall or a suspend, is dropped from the round without being told. Newcomers
    then find no round to wait for, and start their own. So they also count their arrivals for the first machine.
    """

    _is_first: bool
    _shared_store: dist.Store
    _n_arrivals_seen = 0

    @classmethod
    def create(cls, machine: Machine, store: dist.Store, silence_limit_s: float) -> "Rendezvous":
        # torchrun ranks the nodes by their local_addr, and shares it among them, so it carries their descriptions.
        # The workers get the real address from the WorkerSpec.
        visitor = machine.visitor.model_copy(update={"address": machine.address})
        rendezvous = cls.from_backend(
            RUN_ID,
            store,
            C10dRendezvousBackend(store, RUN_ID),
            min_nodes=1,
            max_nodes=MAX_NODES,
            local_addr=FIRST_NODE if machine.is_first else _OTHER_NODE + visitor.model_dump_json(),
            timeout=RendezvousTimeout(last_call=timedelta(seconds=LAST_CALL_S)),
            keep_alive_interval=HEARTBEAT_S,
            keep_alive_max_attempt=max(3, math.ceil(silence_limit_s / HEARTBEAT_S)),
        )
        rendezvous._is_first = machine.is_first
        rendezvous._shared_store = store
        return rendezvous

    def next_rendezvous(self) -> RendezvousInfo:
        while True:
            self._shared_store.add(ARRIVALS_KEY, 1)
            round_ = super().next_rendezvous()
            if round_.bootstrap_store_info and round_.bootstrap_store_info.master_addr == FIRST_NODE:
                self._n_arrivals_seen = self._shared_store.add(ARRIVALS_KEY, 0)
                return round_

    def num_nodes_waiting(self) -> int:
        n_waiting = super().num_nodes_waiting()
        if self._is_first and not n_waiting:
            return self._shared_store.add(ARRIVALS_KEY, 0) - self._n_arrivals_seen
        return n_waiting

    def members(self) -> list[Visitor]:
        """Return the machines of the current round, except for the first one."""
        with self._heartbeat_lock:
            return _describe_nodes(node.addr for node in self._state_holder.state.participants)

    def waiting(self) -> list[Visitor]:
        """Return the machines that wait for the next round, except for the first one."""
        with self._heartbeat_lock:
            self._state_holder.sync()
            return _describe_nodes(node.addr for node in self._state_holder.state.wait_list)


def _describe_nodes(addresses: Iterable[str]) -> list[Visitor]:
    descriptions = sorted(address.removeprefix(_OTHER_NODE) for address in addresses if address != FIRST_NODE)
    return [Visitor.model_validate_json(description) for description in descriptions]
