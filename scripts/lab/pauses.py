"""Measure for how long the other machines of a run stand still when one joins, is killed, or loses its link.

    python -m scripts.lab.pauses gossip streaming --repeats 3

Four emulated nodes train the quick start's model on links of 5 Mbit/s, with a round trip of 60 ms and a silence limit
of 10 s. A sleep fills each step up to 0.3 s. Three nodes start, and between stretches of steady training:

    join   a fourth starts its command
    kill   all processes of one get SIGKILL
    cut    the link of another drops all packets

A pause is the time that a survivor loses in steps of more than twice the usual length, and the worst survivor counts.
A run takes about two minutes. It needs Linux, iproute2, /dev/net/tun, and root or user namespaces.

    python -m scripts.lab.pauses gossip-124m streaming-124m

These train desktops-llama.toml on two nodes, with links of 20 Mbit/s and a sleep in place of an RTX 4090's work:

    join     the second starts its command
    outage   its link is down for three minutes, and it returns
    end      from the last step until both commands have ended

The join and the outage happen early in a run of the configuration's full length, because the length decides whether a
returning machine is sent the model. The end is that of a second, short run. Together they take 15 minutes with gossip,
and an estimated 10 GB each of memory and of disk. Streaming takes 22 minutes, and twice the gigabytes.
"""

import argparse
import json
import os
import shutil
import site
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from decent.join.key import KEY_VARIABLE, new_key
from scripts.common.markdown_table import markdown
from scripts.lab import step_times
from scripts.lab.network import Lab, LabError, address_of, build_lab, node_environment, positive
from scripts.lab.step_times import REAL_SIZE_VARIABLE, REAL_STEP_S, STEP_S

ROOT = Path(__file__).resolve().parents[2]
CONFIG = ROOT / "config/quickstart.toml"

RATE = "5mbit"
ROUND_TRIP_MS = 60
VOCAB_SIZE = 4096
SETTINGS = (
    f"model.vocab_size={VOCAB_SIZE}",
    "train.global_batch_size=4",
    "train.n_steps=5000",
    "train.silence_limit_s=10",
    "log.run_name=run",
    "log.eval_interval=1000000",
    "log.checkpoint_interval=1000000",
)

REAL_RATE = "20mbit"
REAL_ARGUMENTS = (
    str(ROOT / "config/desktops-llama.toml"),
    "train.context_length=8",
    "train.amp=false",
    "train.lr_schedule.name=constant",
    "train.lr_schedule.warmup_steps=2",
    "log.run_name=run",
)
_OUTAGE_S = 180
_SHORT_RUN_STEPS = 64  # enough for the second node to join before the end

EVENTS = ("join", "kill", "cut")
_SURVIVORS = (0, 1)
_SETTLE_LIMIT_S = 600


class System(NamedTuple):
    """A way to run train.py on the nodes. node0 starts first, and is never taken out.

    Attributes:
        command: returns the command line of a node, given its number. The working directory has the dataset in bin/.
        n_settled_steps: how many steps all members make together before the next event.
    """

    command: Callable[[int], list[str]]
    n_settled_steps: int = 40
    has_real_size: bool = False


class Step(NamedTuple):
    end_s: float
    n_members: int


def _under_join(*overrides: str, n_settled_steps: int = 40) -> System:
    def command(node: int) -> list[str]:
        settings = [str(CONFIG), *SETTINGS, *overrides] if node == 0 else []
        return _join_command(node, *settings)

    return System(command, n_settled_steps)


def _at_real_size(*overrides: str) -> System:
    def command(node: int) -> list[str]:
        settings = [*REAL_ARGUMENTS, *overrides] if node == 0 else []
        return _join_command(node, *settings, "train.micro_batch_size=40", "train.compile=false")

    return System(command, n_settled_steps=4, has_real_size=True)


def _join_command(node: int, *settings: str) -> list[str]:
    paths = ["data_dir=bin", f"log_dir=disk{node}"]
    return [sys.executable, str(ROOT / "scripts/join.py"), address_of(0), *settings, *paths]


SYSTEMS = {
    "gossip": _under_join(),
    "streaming": _under_join("train.backend=diloco", "train.streaming=true"),
    "gossip-compiled": _under_join("train.compile=true", n_settled_steps=80),  # Its spares take longer to get ready.
    "gossip-in-succession": _under_join(n_settled_steps=2),  # No spare is ready for the kill.
    "gossip-124m": _at_real_size(),
    "streaming-124m": _at_real_size("train.backend=diloco", "train.streaming=true"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("systems", nargs="+", choices=SYSTEMS)
    parser.add_argument("--repeats", type=positive, default=1, help="runs of each system (default: %(default)s)")
    parser.add_argument("--results", type=Path, help="file to which a line of JSON is appended for each run")
    parser.add_argument("--keep", type=Path, help="new directory for the logs of the runs")
    args = parser.parse_args()
    if len({SYSTEMS[name].has_real_size for name in args.systems}) > 1:
        parser.exit(2, "the systems that end in -124m have other events: measure them in a command of their own\n")

    rows = []
    try:
        if args.keep:
            args.keep.mkdir()
        for name in args.systems:
            runs = [_run(name, repeat, results=args.results, keep=args.keep) for repeat in range(args.repeats)]
            medians = {event: f"{median(run[event] for run in runs):.1f}" for event in runs[0]}
            rows.append({"Median seconds": name, **medians})
    except (LabError, OSError, subprocess.TimeoutExpired) as error:
        parser.exit(2, f"{error}\n")
    print(markdown(rows))


def _run(name: str, repeat: int, *, results: Path | None, keep: Path | None) -> dict[str, float]:
    pauses_s = measure(SYSTEMS[name], keep=keep / f"{name}-{repeat}" if keep else None)
    line = json.dumps({"system": name, **{f"{event}_s": round(pauses_s[event], 2) for event in pauses_s}})
    print(line, flush=True)
    if results:
        with open(results, "a") as file:
            print(line, file=file)
    return pauses_s


def measure(system: System, *, keep: Path | None = None) -> dict[str, float]:
    """Return the seconds of the pause at each event. Raises a LabError if the nodes do not train together.

    Args:
        keep: a new directory to work in, which keeps the logs.
    """
    if not system.has_real_size:
        with _open_nodes(system, keep) as nodes:
            return _play_four_nodes(nodes)

    with _open_nodes(system, keep) as nodes:
        pauses_s = _play_two_nodes(nodes)
    with _open_nodes(system, keep / "end" if keep else None) as nodes:
        pauses_s["end"] = _play_end(nodes)
    return pauses_s


@contextmanager
def _open_nodes(system: System, keep: Path | None) -> Generator[_Nodes]:
    """Yield the idle nodes of a new lab. Commands that still run after the block are killed."""
    with ExitStack() as stack:
        temporary = Path(stack.enter_context(TemporaryDirectory()))  # Sockets go here, and their paths must be short.
        directory = (keep or temporary / "run").resolve()
        directory.mkdir()
        _write_dataset(directory / "bin")

        rates = [REAL_RATE] * 2 if system.has_real_size else [RATE] * 4
        lab = stack.enter_context(build_lab(rates, ROUND_TRIP_MS, rootless=os.geteuid() != 0))
        yield stack.enter_context(closing(_Nodes(lab, system, directory, temporary)))


def _play_four_nodes(nodes: _Nodes) -> dict[str, float]:
    for node in range(3):
        nodes.start(node)
    nodes.wait_until_settled(since_s=0)

    pauses_s = {}
    for event, act, node in zip(EVENTS, (nodes.start, nodes.kill, nodes.cut), (3, 2, 3), strict=True):
        since_s = time.time()
        act(node)
        nodes.wait_until_settled(since_s)
        pauses_s[event] = max(sum_pauses(nodes.read_steps(survivor), since_s) for survivor in _SURVIVORS)
    return pauses_s


def _play_two_nodes(nodes: _Nodes) -> dict[str, float]:
    nodes.start(0)
    nodes.wait_until_settled(since_s=0)

    pauses_s = {}
    for event, act in (("join", nodes.start), ("outage", nodes.interrupt)):
        since_s = time.time()
        act(1)
        nodes.wait_until_settled(time.time())
        pauses_s[event] = sum_restarts(nodes.read_steps(0), since_s)
    return pauses_s


def _play_end(nodes: _Nodes) -> float:
    """Return the seconds from the last step of a short run on two nodes until both commands have ended."""
    nodes.start(0, f"train.n_steps={_SHORT_RUN_STEPS}")
    nodes.wait_until_settled(since_s=0)
    nodes.start(1)
    nodes.wait_until_settled(since_s=0)

    nodes.wait_until_finished()
    return time.time() - nodes.read_steps(0)[-1].end_s


def sum_pauses(steps: Sequence[Step], since_s: float) -> float:
    """Return the time lost in those steps that have ended after since_s, and took over twice the usual length."""
    delays_s = [step.end_s - previous.end_s - STEP_S for previous, step in pairwise(steps) if step.end_s > since_s]
    return sum(delay_s for delay_s in delays_s if delay_s > STEP_S)


def sum_restarts(steps: Sequence[Step], since_s: float) -> float:
    """Return the time lost at the real size in the first two steps after each change of members after since_s.

    The second counts because "auto" chooses the codec and the fragments in it. Later steps do not, however long they
    take: here the CPUs compute streaming's outer step.
    """
    total_s = 0.0
    for last, first, second in zip(steps, steps[1:], steps[2:], strict=False):
        if first.end_s > since_s and first.n_members != last.n_members:
            total_s += second.end_s - last.end_s - 2 * REAL_STEP_S / first.n_members
    return total_s


class _Nodes:
    """The commands on the nodes of a lab."""

    def __init__(self, lab: Lab, system: System, directory: Path, temporary: Path) -> None:
        self._lab = lab
        self._system = system
        self._directory = directory
        self._running: dict[int, subprocess.Popen[bytes]] = {}

        # Killed commands leave their temporary files behind. The compiler's cache is here too, and so starts empty.
        shutil.copyfile(step_times.__file__, temporary / "sitecustomize.py")
        self._environment = node_environment() | {"TMPDIR": str(temporary), "PYTHONPATH": f"{temporary}:{ROOT}"}
        if system.has_real_size:
            self._environment |= {REAL_SIZE_VARIABLE: "1", "THP_MEM_ALLOC_ENABLE": "1"}  # Huge pages save page faults.

        # The commands store their key in the home directory, so they get another one, with the user's Python packages.
        self._environment |= {KEY_VARIABLE: new_key(), "HOME": str(temporary), "PYTHONUSERBASE": site.getuserbase()}

    def start(self, node: int, *overrides: str) -> None:
        arguments = [*self._system.command(node), *overrides]
        command = self._lab.command(*arguments, node=f"node{node}", cwd=self._directory)
        with open(self._output_of(node), "a") as output:
            self._running[node] = subprocess.Popen(
                command,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def kill(self, node: int) -> None:
        self._lab.run("sh", "-c", f"kill -KILL $(ip netns pids node{node}) || true")
        self._running.pop(node).wait()

    def cut(self, node: int) -> None:
        self._lab.run("ip", "link", "set", f"node{node}", "nomaster")
        self.kill(node)  # Nobody can see that any more, and it frees the CPUs.

    def interrupt(self, node: int) -> None:
        with self._lab.outage(f"node{node}"):
            time.sleep(_OUTAGE_S)

    def wait_until_finished(self) -> None:
        exit_codes = {node: process.wait(_SETTLE_LIMIT_S) for node, process in self._running.items()}
        if any(exit_codes.values()):
            raise LabError(f"the run has failed: {self._quote(exit_codes)}")

    def close(self) -> None:
        for node in list(self._running):
            self.kill(node)

    def read_steps(self, node: int) -> list[Step]:
        path = self._directory / f"node{node}.steps"
        whole_lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Step(float(end_s), int(n_members)) for end_s, n_members in map(str.split, whole_lines)]

    def wait_until_settled(self, since_s: float) -> None:
        """Return when exactly the running nodes have trained together for a while."""
        deadline_s = time.monotonic() + _SETTLE_LIMIT_S
        while behind := [node for node in self._running if not self._has_settled(node, since_s)]:
            ended = [node for node, process in self._running.items() if process.poll() is not None]
            if ended or time.monotonic() > deadline_s:
                raise LabError(f"{len(self._running)} nodes did not train together: {self._quote(ended or behind)}")
            time.sleep(0.25)

    def _has_settled(self, node: int, since_s: float) -> bool:
        steps = [step for step in self.read_steps(node) if step.end_s > since_s]
        return sum(step.n_members == len(self._running) for step in steps) >= self._system.n_settled_steps

    def _output_of(self, node: int) -> Path:
        return self._directory / f"node{node}.txt"

    def _quote(self, nodes: Iterable[int]) -> str:
        last_lines = {node: self._output_of(node).read_text().strip().rpartition("\n")[2] for node in nodes}
        return "; ".join(f'node{node} says "{line}"' for node, line in last_lines.items())


def _write_dataset(directory: Path) -> None:
    """Write random tokens with frequencies like those of text. The loss on them means nothing."""
    directory.mkdir()
    tokens = np.random.default_rng(0).zipf(1.3, 200_000).clip(1, VOCAB_SIZE) - 1
    for split in ("train", "val"):
        tokens.astype("<u2").tofile(directory / f"{split}.bin")


if __name__ == "__main__":
    main()
