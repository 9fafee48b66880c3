"""A real SLURM cluster on this machine, and the jobs on it. Needs root and Debian's slurm-wlm, munge and iproute2.

    with build_cluster(n_nodes=5, folder=tmp_path) as cluster:
        cluster.submit("16xA100.sh").end("COMPLETED")

Its hosts are the nodes of a lab (scripts/lab/network.py): node0 runs slurmctld and the commands of SLURM, the others
slurmd and the jobs. The file system is shared. GPUs, cores and memory are only declared: SLURM counts them, nothing
enforces them.
"""

import json
import re
import shutil
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from scripts.lab.network import Lab, LabError, build_lab
from tests.launcher import CONFIG

N_STEPS = 500
SIZES = (
    *("train.topology=alternating-exp-ring", "train.global_batch_size=16", "train.context_length=32"),
    *(f"train.n_steps={N_STEPS}", "log.eval_interval=100", "train.timeout_s=60"),
    *("model.vocab_size=50304", "model.n_embd=32", "model.dropout=0.1"),
)
SHRUNK = ("--gpus-per-node=A100:2", "--cpus-per-task=2")  # 16 workers take too long on a few cores
BACKENDS = {"d-16xA100.sh": (), "16xA100.sh": ("train.backend=pytorchddp", "train.optim.name=adamw")}
WORKER = "python.* train.py"  # pattern of command lines; torchrun's matches as well
PATIENCE_S = 600  # limit for events that take a minute on two idle cores, and longer on busy ones
ENDS = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "OUT_OF_MEMORY", "BOOT_FAIL", "DEADLINE")
UNTIMED = ("step", "val_loss", "train_loss", "lr", "consensus_distance")  # keys of metrics.jsonl


class Cluster:
    """SLURM's nodes and commands. `build_cluster` makes one. Jobs write to `folder`."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self._lab, self.folder, self.nodes = lab, folder, lab.nodes[1:]
        self.metrics_of = cache(self._metrics_of)  # by script
        (folder / "config.toml").write_text(CONFIG)

    def slurm(self, *command: str) -> str:
        """Return the output of a command of SLURM: cluster.slurm("sinfo", "-h")."""
        return self._lab.run(*command, node="node0")

    def boot(self, *nodes: str) -> None:
        """Start nodes, and wait until all nodes can take a job."""
        for node in nodes:
            self._lab.run("slurmd", node=node)

        def ready() -> bool:
            return set(self.slurm("sinfo", "-h", "-N", "-o", "%T").split()) <= {"idle", "allocated", "mixed"}

        if not wait_for(ready, 90):
            logs = self._lab.run("sh", "-c", "tail /etc/slurm/log/*")
            raise LabError(f"SLURM's nodes are not ready:\n{self.slurm('sinfo', '-N', '-o', '%N %T %E')}{logs}")

    def processes(self, node: str, pattern: str = "") -> dict[str, str]:
        """Return the command lines of the processes on a node that match a regular expression, by process id."""
        pids = ",".join(self._lab.run("ip", "netns", "pids", node).split())
        lines = self._lab.run("ps", "-o", "pid=,args=", "-p", pids).splitlines()
        return dict(line.split(maxsplit=1) for line in lines if re.search(pattern, line))

    def kill(self, *pids: str) -> None:
        """End processes at once: all of a node, as a power cut does, or a worker."""
        self._lab.run("kill", "-KILL", *pids)

    def wait_for_no_workers(self) -> None:
        assert wait_for(lambda: not any(self.processes(node, WORKER) for node in self.nodes), 60)

    def submit(self, script: str, *overrides: str, options: tuple[str, ...] = SHRUNK) -> "Job":
        """Submit a script of scripts/, unchanged, with a tiny configuration. Options of sbatch shrink its nodes."""
        sbatch = ["sbatch", "--parsable", "--account=project", f"--output={self.folder}/%j.out", *options]
        torchrun = [str(shutil.which("torchrun")), str(self.folder / "config.toml"), f"log_dir={self.folder}", *SIZES]
        return Job(self, self.slurm(*sbatch, f"scripts/{script}", *torchrun, *BACKENDS[script], *overrides).strip())

    def _metrics_of(self, script: str) -> list[dict[str, float]]:
        """Return the metrics of a run that is never disturbed."""
        job = self.submit(script)
        job.end("COMPLETED")
        return job.metrics()


class Job:
    """A submitted script."""

    def __init__(self, cluster: Cluster, id: str) -> None:
        self._cluster, self.id, self.run_dir = cluster, id, cluster.folder / id

    def log(self) -> str:
        output = self.run_dir.with_suffix(".out")
        return output.read_text() if output.exists() else ""

    def show(self) -> dict[str, str]:
        """SLURM's record of the job: JobState, Restarts, Reason, ExitCode, NodeList, ..."""
        words = self._cluster.slurm("scontrol", "-o", "show", "job", self.id).split()
        return dict(word.split("=", 1) for word in words if "=" in word)

    def wait_for_log(self, pattern: str = "Step 100,") -> None:
        wait_for(lambda: pattern in self.log() or self.show()["JobState"] in ENDS, PATIENCE_S)
        assert pattern in self.log()

    def has_ended(self) -> bool:
        """SLURM would let a requeued job wait for two minutes: start it at once."""
        job = self.show()
        if job["JobState"] == "PENDING" and job["Reason"] == "BeginTime":
            time.sleep(2)  # within a second of the requeue SLURM refuses the job's credentials
            self._cluster.slurm("scontrol", "update", f"jobid={self.id}", "StartTime=now")
        return job["JobState"] in ENDS

    def end(self, state: str, *, restarts: int | None = 0) -> None:
        """Wait for the end of the job, in this state and after so many restarts; None means any number."""
        assert wait_for(self.has_ended, PATIENCE_S), f"job {self.id} has not ended:\n{self.log()}"
        assert self.show()["JobState"] == state, self.log()
        assert restarts in (None, int(self.show()["Restarts"]))

    def metrics(self) -> list[dict[str, float]]:
        """The evaluations, without what depends on the clock."""
        lines = (self.run_dir / "metrics.jsonl").read_text().splitlines()
        return [{key: value for key, value in json.loads(line).items() if key in UNTIMED} for line in lines]

    def saved(self) -> list[int]:
        """Steps after which it saved on request."""
        return [int(step) for step in re.findall(r"Stopping on request after step (\d+)", self.log())]

    def resumed(self) -> list[int]:
        """Steps from which it resumed."""
        return [int(step) for step in re.findall(r"Resumed from \S+: step (\d+)", self.log())]


@contextmanager
def build_cluster(n_nodes: int, folder: Path) -> Generator[Cluster]:
    """Hold a cluster. Nothing of it is left afterwards but empty cgroups."""
    with build_lab(["unlimited"] * (n_nodes + 1)) as lab:
        lab.run("bash", str(Path(__file__).with_name("slurm.sh")), str(n_nodes))
        lab.run("slurmctld", node="node0")
        cluster = Cluster(lab, folder)
        cluster.boot(*cluster.nodes)
        yield cluster


def wait_for(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Return whether the condition became true in that time."""
    end = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.2)
    return True
