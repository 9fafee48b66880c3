"""torchrun's agent as `decent launch` runs it: in this process, on loopback, and keeping the workers' exit codes."""

import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout
from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.rendezvous import RendezvousInfo, RendezvousStoreInfo
from torch.distributed.elastic.rendezvous.static_tcp_rendezvous import StaticTCPRendezvous
from torch.distributed.launcher.api import LaunchConfig

from decent.ranks.launch import LOCAL_RUN_ID
from decent.ranks.networking.network import LOOPBACK_ADDRESS, LOOPBACK_SETTINGS
from decent.ranks.networking.store import host_store


class Outcome(NamedTuple):
    """The end of a launch."""

    stop_signal: int | None  # the signal that the agent received, and passed on to the workers
    failures: dict[int, int]  # nonzero exit codes by rank, in the order in which they were noticed; -N for signal N


def run_local_agent(config: LaunchConfig, program: str | Callable[..., object], arguments: Sequence[str]) -> Outcome:
    """Run a program in all workers, until they have ended."""
    logging.disable(logging.ERROR)  # The agent would repeat what the workers say.
    os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"] = ",".join(_signals_to_forward(config))
    for name, value in LOOPBACK_SETTINGS.items():
        os.environ.setdefault(name, value)

    agent = _Agent(config, program, arguments)
    try:
        result = cast(RunResult, agent.run())
    except SignalException as interruption:
        return Outcome(interruption.sigval, agent.failures())

    if result.is_failed() and not result.failures:
        raise RuntimeError("a worker is stuck in the kernel, and cannot be ended")
    return Outcome(None, agent.failures())


def _signals_to_forward(config: LaunchConfig) -> set[str]:
    names = {"SIGUSR1", *config.signals_to_handle.split(",")}

    # Respect nohup, and a batch script that sends SIGUSR1 to the workers itself.
    ignored = {number.name for number in (signal.SIGHUP, signal.SIGUSR1) if signal.getsignal(number) == signal.SIG_IGN}
    return names - ignored


class _Rendezvous(StaticTCPRendezvous):
    """The rendezvous of a single node. Every round of workers gets a new store, on the loopback interface."""

    def __init__(self) -> None:
        super().__init__(LOOPBACK_ADDRESS, master_port=0, rank=0, world_size=1, run_id=LOCAL_RUN_ID, timeout=0)

    def next_rendezvous(self) -> RendezvousInfo:
        self._workers_store = host_store(LOOPBACK_ADDRESS, 0, default_pg_timeout)
        address = RendezvousStoreInfo(LOOPBACK_ADDRESS, self._workers_store.port)

        # The agent's own store is in memory, so that it never reads anything from a port.
        return RendezvousInfo(dist.HashStore(), rank=0, world_size=1, bootstrap_store_info=address)


class _Agent(LocalElasticAgent):
    def __init__(self, config: LaunchConfig, program: str | Callable[..., object], arguments: Sequence[str]) -> None:
        spec = WorkerSpec(
            role=config.role,
            local_world_size=config.nproc_per_node,
            rdzv_handler=_Rendezvous(),
            entrypoint=program,
            args=tuple(arguments),
            max_restarts=config.max_restarts,
            monitor_interval=config.monitor_interval,
            local_addr=LOOPBACK_ADDRESS,
            event_log_handler=config.event_log_handler,
            numa_options=config.numa_options,
            duplicate_stdout_filters=config.duplicate_stdout_filters,
            duplicate_stderr_filters=config.duplicate_stderr_filters,
            virtual_local_rank=config.virtual_local_rank,
        )
        assert config.logs_specs is not None
        super().__init__(
            spec,
            config.logs_specs,
            start_method=config.start_method,
            log_line_prefix_template=config.log_line_prefix_template,
        )
        assert config.shutdown_timeout is not None
        self._save_timeout_s = config.shutdown_timeout

    def failures(self) -> dict[int, int]:
        """Return the nonzero exit codes of the last round of workers. After a signal, run() does not return them."""
        result = self._pcontext.wait(0) if self._pcontext else None
        return {rank: failure.exitcode for rank, failure in result.failures.items()} if result else {}

    def _shutdown(self, death_sig: signal.Signals = signal.SIGTERM, timeout: int = 0) -> None:
        super()._shutdown(death_sig, self._save_timeout_s)

    def _restart_workers(self, worker_group: WorkerGroup) -> None:
        print("decent launch: a worker has failed, so all of them restart (--max-restarts)", file=sys.stderr)
        super()._restart_workers(worker_group)  # pyright: ignore[reportCallIssue]
