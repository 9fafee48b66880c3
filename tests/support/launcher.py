"""Launches train.py for the tests, each run in its own working directory, on one small corpus.

Most runs fork from a server that has already imported torch and wandb (fork_server.py), which takes 0.3 s instead of
3 s. `Launcher.start` uses fresh processes instead, as a user would.
"""

import functools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from tests.support.fork_server import ExitCodes, ForkServer, Worker
from tests.support.injection import NOTHING, Injection, inject, require_strikes
from tests.support.skips import skip_unless_git_checkout

ROOT = Path(__file__).resolve().parents[2]
TRAIN_PY = ROOT / "train.py"

VOCAB_SIZE = 300
CONTEXT_LENGTH = 16
BATCH_SIZE = 8
EVAL_STEPS = 2

STILL = ("train.lr_schedule.lr=0", "train.lr_schedule.eta_min=0")  # These overrides freeze the parameters.
TWO_WORKERS = ("--standalone", "--nproc_per_node=2")  # torchrun options
DETERMINISTIC_METRICS = {"step", "tokens", "val_loss", "train_loss", "lr", "consensus_distance"}

INFO_PREFIX = r"\[\d\d:\d\d:\d\d  INFO\] "
EVALUATION = re.compile(
    INFO_PREFIX + r"Step (\d+), Val loss: (\d+\.\d{6}), Train loss: (\d+\.\d{6}), "
    r"Train time: (\d+\.\d{3}) s \((\d+\.\d{3}) ms/step\), Total train time: (\d+\.\d{3}) s"
)

# Workers must not inherit these from a cluster, a torchrun or a W&B login around the tests.
OUTER_VARIABLES = re.compile(r"WANDB|DECENT_KEY|SLURM|TORCHELASTIC|MASTER_|(LOCAL_|GROUP_)?(RANK|WORLD_SIZE)")

CONFIG = f"""
log_dir = "./log"
dataset = "sotu"
in_memory = false
[log]
wandb_log = false
eval_interval = 5
eval_steps = {EVAL_STEPS}
[train]
topology = "exp"
global_batch_size = {BATCH_SIZE}
context_length = {CONTEXT_LENGTH}
n_steps = 12
compile = false
amp = false
[train.optim]
accum_steps = 2
[train.lr_schedule]
lr = 1e-2
warmup_steps = 2
eta_min = 1e-3
[model]
n_layers = 1
n_heads = 2
n_embd = 16
vocab_size = {VOCAB_SIZE}
"""


@dataclass(frozen=True)
class Run:
    """The outcome of a run."""

    codes: list[int]  # The exit code of each rank. -14 (SIGALRM) means that it hung and was killed.
    stderr: list[str]  # of each rank
    log_dir: Path
    stdout: list[str] = field(default_factory=list)  # of each forked rank
    cwd: Path | None = None  # the workers' working directory

    @property
    def dir(self) -> Path:
        """The run directory, which must be the only entry of log_dir."""
        [run_dir] = self.log_dir.iterdir()
        return run_dir

    @property
    def log(self) -> list[str]:
        return (self.dir / "train.log").read_text().splitlines()

    @property
    def metrics(self) -> list[dict[str, Any]]:
        lines = (self.dir / "metrics.jsonl").read_text().splitlines()
        return [json.loads(line) for line in lines]

    @property
    def losses(self) -> list[tuple[float, float]]:
        """The validation loss and the training loss of each evaluation."""
        return [(metrics["val_loss"], metrics["train_loss"]) for metrics in self.metrics]

    def error_line(self) -> str:
        """Check that every rank exited with code 2 and that they printed one line between them, and return it."""
        assert self.codes == [2] * len(self.codes), self.stderr
        lines = "".join(self.stderr).splitlines()
        assert len(lines) == 1, lines
        return lines[0]


class Launcher:
    """Runs train.py with a tiny configuration and corpus, both of which it writes to `folder`."""

    def __init__(self, folder: Path, server: ForkServer) -> None:
        self.folder = folder
        self.server = server

        self.config = folder / "small.toml"
        self.config.write_text(CONFIG)
        self.corpus = folder / "sotu"
        write_corpus(self.corpus)

        # Returns a successful reference run. Tests with the same arguments share it, so they must not modify it.
        self.compare_with = functools.cache(functools.partial(self.run, code=0))

    def place(self) -> Path:
        """Create a working directory for a run."""
        return Path(tempfile.mkdtemp(dir=self.folder))

    def arguments(self, config: Path | None, overrides: tuple[str, ...], train_py: Path = TRAIN_PY) -> list[str]:
        """Return the argv of a worker. A config of None selects the tiny one."""
        return [str(train_py), str(config or self.config), f"data_dir={self.corpus}", *overrides]

    def environment(self, place: Path, env: dict[str, str] | None) -> dict[str, str]:
        """Return an isolated, CPU-only environment for a run in `place`, updated with `env`."""
        inherited = {key: value for key, value in os.environ.items() if not OUTER_VARIABLES.match(key)}
        isolation = {"HOME": str(place), "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
        return inherited | isolation | (env or {})

    def run(
        self,
        *overrides: str,
        n: int = 1,
        nodes: int = 1,
        config: Path | None = None,
        env: dict[str, str] | None = None,
        last_rank: tuple[str, ...] = (),
        log_dirs: Sequence[Path] = (),
        first: Injection = NOTHING,
        rank_0_hosts_store: bool = False,
        ends_siblings: bool = False,
        train_py: Path = TRAIN_PY,
        timeout_s: int = 60,
        code: int | None = None,
    ) -> Run:
        """Fork n workers from the server, and wait for them to exit.

        Args:
            nodes: The number of simulated nodes over which the workers are spread evenly.
            last_rank: Additional overrides for the last rank only.
            log_dirs: One log_dir per node, to simulate node-local storage.
            first: What each worker calls before the script: see injection.py.
            rank_0_hosts_store: Whether the rendezvous store ends with rank 0, as under mpiexec and `decent join`.
            ends_siblings: Whether each node has an agent like torchrun's. When a worker fails, the agent sends SIGTERM
                to the node's other workers, and exits with them. Otherwise the launcher's store outlives all workers.
            train_py: The script to run.
            code: The exit code that every worker must have. None accepts any.
        """
        from torch.distributed import TCPStore  # pytest-xdist's main process imports this file, and needs no torch.

        place = self.place()
        first_code = first.as_code(place)
        node_size = n // nodes

        # By default, the launcher hosts the rendezvous store, like the agent of torchrun on the first node.
        store = None if rank_0_hosts_store else TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        port = free_port() if store is None else store.port

        def end_store_with_first_node(codes: ExitCodes) -> None:
            nonlocal store
            if ends_siblings and None not in codes[:node_size]:
                store = None

        workers = []
        for rank in range(n):
            node = rank * nodes // n
            worker_env = self.environment(place, env)
            if n > 1:
                worker_env |= _torchrun_variables(rank, world_size=n, local_world_size=node_size, port=port)
                worker_env["TORCHELASTIC_USE_AGENT_STORE"] = str(not rank_0_hosts_store)

            worker_overrides = overrides
            if log_dirs:
                worker_overrides += (f"log_dir={log_dirs[node]}",)
            if rank == n - 1:
                worker_overrides += tuple(last_rank)

            argv = self.arguments(config, worker_overrides, train_py)
            output_prefix = str(place / f"rank{rank}")
            siblings = list(range(node * node_size, (node + 1) * node_size)) if ends_siblings else []
            workers.append(
                Worker(
                    argv, worker_env, cwd=str(place), output_prefix=output_prefix, first=first_code, siblings=siblings
                )
            )

        codes = self.server.run(workers, timeout_s, after_exit=end_store_with_first_node)
        stderr = [(place / f"rank{rank}.err").read_text() for rank in range(n)]
        stdout = [(place / f"rank{rank}.out").read_text() for rank in range(n)]
        if code is not None:
            assert codes == [code] * n, stderr
        require_strikes(place, "".join(stderr))
        return Run(codes, stderr, place / "log", stdout, cwd=place)

    def run_instead(self, program: Injection, **options: Any) -> Run:
        """Like `run`, but the workers make these calls in place of train.py."""
        return self.run(first=program + inject(sys.exit), **options)

    def start(
        self, place: Path, *overrides: str, torchrun: tuple[str, ...] = (), first: Injection = NOTHING, **env: str
    ) -> subprocess.Popen[str]:
        """Start a run in fresh processes, under torchrun if its options are given. Pass the result to `finish`."""
        script, *arguments = self.arguments(None, overrides)

        if first:
            lines = [
                "import runpy, sys",
                f"sys.path.insert(0, {str(ROOT)!r})",
                first.as_code(place),
                f"runpy.run_path({script!r}, run_name='__main__')",
            ]
            wrapper = place / "worker.py"
            wrapper.write_text("\n".join(lines) + "\n")
            script = str(wrapper)

        command = [sys.executable]
        if torchrun:
            command += ["-m", "torch.distributed.run", *torchrun]
        command += [script, *arguments]

        with open(place / "err", "a") as stderr:
            return subprocess.Popen(command, cwd=place, env=self.environment(place, env), stderr=stderr, text=True)


@contextmanager
def open_launcher(folder: Path, *, first: Injection = NOTHING, env: dict[str, str] | None = None) -> Iterator[Launcher]:
    """Yield a Launcher whose fork server calls `first` before it imports torch, and has these further variables."""
    server = ForkServer(ROOT, first.as_code(folder), env)
    try:
        yield Launcher(folder, server)
    finally:
        server.stop()


def write_corpus(directory: Path, *, n_train_tokens: int = 4000) -> None:
    """Write random tokens from a skewed distribution, so that a model has something to learn."""
    directory.mkdir()
    rng = np.random.default_rng(0)
    for split, n_tokens in (("train", n_train_tokens), ("val", 1000)):
        token_ids = rng.zipf(1.5, n_tokens).clip(1, VOCAB_SIZE) - 1
        token_ids.astype("<u2").tofile(directory / f"{split}.bin")


def _torchrun_variables(rank: int, *, world_size: int, local_world_size: int, port: int) -> dict[str, str]:
    """Return the environment variables that torchrun would set for a rank."""
    node, local_rank = divmod(rank, local_world_size)
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(world_size),
        "LOCAL_RANK": str(local_rank),
        "LOCAL_WORLD_SIZE": str(local_world_size),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "TORCHELASTIC_RESTART_COUNT": "0",
        "NCCL_HOSTID": f"host{node}",  # This makes NCCL treat each simulated node as a separate host.
    }


def finish(place: Path, *processes: subprocess.Popen[str]) -> Run:
    """Wait for processes that `Launcher.start` started in `place`. The result has their combined stderr."""
    try:
        codes = [process.wait(270) for process in processes]
    finally:
        for process in processes:
            process.terminate()  # torchrun forwards the signal to its workers.
            process.wait()

    stderr = (place / "err").read_text()
    require_strikes(place, stderr)
    return Run(codes, [stderr], place / "log", cwd=place)


def copy_checkout(destination: Path) -> None:
    """Copy the files that git tracks to a new directory."""
    skip_unless_git_checkout(ROOT)
    tracked = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True)
    for name in tracked.stdout.splitlines():
        (destination / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, destination / name)


def free_port() -> int:
    """Return a free port below the ephemeral range, so that no other connection takes it by chance."""
    first_port = 21_000 + 20 * (os.getpid() % 500)  # Test processes that run side by side search different ranges.
    for port in range(first_port, 32_768):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError(f"no port from {first_port} on is free")


def wait_until(condition: Callable[[], object], timeout_s: float = 60) -> None:
    """Poll until the condition is true, and fail the test after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    pause_s = 0.005
    while not condition():
        assert time.monotonic() < deadline_s, f"the condition is still false after {timeout_s} s"
        time.sleep(pause_s)
        pause_s = min(1.5 * pause_s, 0.1)  # A long wait must leave the cores to the processes that it waits for.


def assert_refused(run: Run, *parts: str) -> None:
    """Assert that train.py exited with code 2, wrote nothing, and logged one error that contains all `parts`."""
    line = run.error_line()
    assert re.match(r"\[\d\d:\d\d:\d\d ERROR\] ", line)
    assert [part for part in parts if part not in line] == [], line
    assert list(run.log_dir.glob("*")) == []


def timeless(run: Run, *, code: int = 0) -> list[dict[str, Any]]:
    """Check the exit code of every rank, and return the metrics that do not depend on timing."""
    assert run.codes == [code] * len(run.codes), run.stderr
    return [{key: value for key, value in record.items() if key in DETERMINISTIC_METRICS} for record in run.metrics]
