"""Train a small GPT behind an emulated slow link with DDP, gossip and streaming DiLoCo, for the same time each.

    python -m decent demo                  # about three minutes
    python -m decent demo --seconds 60     # as long per method as in docs/results/race.md

It prints how many steps each method completed and which loss it reached, and plots the losses against the time.

Training and traffic are real. The four nodes are emulated: they are network namespaces on this machine, whose links
the kernel limits to 5 Mbit/s. Each node also sleeps until a step has taken a fixed time, so that four of them can
share two cores. Other work on the machine distorts the result.

This needs Linux and iproute2, and either root or a system that allows user namespaces.
"""

import json
import os
import shutil
import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from config import load_config
from scripts.common.command_line import make_parser, with_exit_code
from scripts.common.figures import choose_image_path
from scripts.common.markdown_table import markdown
from scripts.experiments import draw, last_line, make_corpus
from scripts.lab.forkserver import ForkServers, start_fork_servers
from scripts.lab.network import build_lab
from scripts.lab.race_plan import LATENCY_SWITCH, PACED_RESULT, Entrant, PacedRace
from scripts.lab.trials import Result, Results, Row, Trial, command_of, configure

_CONFIG = ROOT / "config/quickstart.toml"

_N_NODES = 4
_MBIT_PER_S = 5
_ROUND_TRIP_MS = 60

_MIN_SECONDS = 12  # The shortest run has three steps, and DDP takes four seconds for each.
_MAX_OVERRUN = 0.05  # If computing took longer than its pace by this fraction of a run, the user is warned.

# Each method has the settings that tuning chose for it in docs/results/race.toml.
_METHODS = [
    Entrant(
        name="DDP",
        description="averages 16-bit gradients in every step",
        set="train.backend=pytorchddp train.comm_dtype=bfloat16 train.global_batch_size=96",
        lr=0.008,
        warmup=0.3,
        probe_steps=1,
    ),
    Entrant(
        name="Gossip",
        description="averages with one peer while it computes",
        set="train.comm_dtype=auto train.fragments=auto",
        lr=0.032,
        warmup=0.3,
        probe_steps=8,
    ),
    Entrant(
        name="Streaming DiLoCo",
        description="averages with all peers while it computes",
        set="train.backend=diloco train.streaming=true train.fragments=2",
        lr=0.032,
        warmup=0.1,
        probe_steps=8,
    ),
]


@with_exit_code
def main(argv: list[str] | None) -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=int, default=40, help="training time per method (default: %(default)s)")
    parser.add_argument("--out", type=Path, metavar="FILE", help="where to save the plot (default: demo.png)")
    args = parser.parse_args(argv)

    if args.seconds < _MIN_SECONDS:
        raise ValueError(f"--seconds {args.seconds} is too short for three steps of DDP: use {_MIN_SECONDS} or more")
    if sys.platform != "linux" or not shutil.which("unshare"):
        raise ValueError("the emulated network needs Linux with util-linux; docs/results.md shows the measured result")
    plot_path = choose_image_path(args.out, Path("demo.png"))

    with TemporaryDirectory(prefix="decent-demo-") as directory, _start_cluster(Path(directory)) as cluster:
        make_corpus(load_config(_CONFIG))

        # `timeout` and `kill` then clean up as Ctrl-C does. The tokenizer's processes above must not inherit this.
        signal.signal(signal.SIGTERM, signal.default_int_handler)

        race = _plan_race(args.seconds, has_latency=cluster.has_latency)
        print(_introduce(race, has_latency=cluster.has_latency), flush=True)
        results = _run_race(race, cluster)

    print(f"\n{_report(race, results)}")
    draw(race, results, plot_path, _CONFIG)
    print(f"\nSaved the plot to {plot_path}")


class _Cluster:
    """The emulated nodes, which train one trial after another."""

    def __init__(self, servers: ForkServers, *, run_dir: Path, log: Path, has_latency: bool) -> None:
        self._servers = servers
        self._run_dir = run_dir
        self._log = log
        self.has_latency = has_latency

    def train(self, trial: Trial) -> Result:
        module, *arguments = command_of(_CONFIG, trial, self._run_dir)
        if not self._servers.run(module, arguments):
            raise ValueError(f"training on the emulated nodes failed: {last_line(self._log)}")

        result = json.loads((self._run_dir / PACED_RESULT).read_text())
        shutil.rmtree(self._run_dir)
        return result


@contextmanager
def _start_cluster(directory: Path) -> Generator[_Cluster]:
    """Keep the nodes running inside the block. They write only into `directory`."""
    run_dir = directory / "run"
    log = directory / "workers.log"
    rates = [f"{_MBIT_PER_S}mbit"] * _N_NODES
    has_latency = _can_delay_packets()
    latency_ms = _ROUND_TRIP_MS if has_latency else None

    with (
        build_lab(rates, latency_ms, run_dir / LATENCY_SWITCH, rootless=os.geteuid() != 0) as lab,
        open(log, "w") as output,
        start_fork_servers(lab, 1, output, env={"TMPDIR": str(directory)}) as servers,
    ):
        yield _Cluster(servers, run_dir=run_dir, log=log, has_latency=has_latency)


def _can_delay_packets() -> bool:
    """Return whether this user may create the tap devices of a link with latency."""
    try:
        os.close(os.open("/dev/net/tun", os.O_RDWR))
    except OSError:
        return False
    return True


def _plan_race(seconds: int, *, has_latency: bool) -> PacedRace:
    """Return the race of docs/results/race.toml with three of its methods, one seed, and nothing left to tune."""
    latency = f" {_ROUND_TRIP_MS}ms" if has_latency else ""
    return PacedRace(
        title="Pre-training a small GPT on four emulated nodes",
        workers=_N_NODES,
        race=f"{_MBIT_PER_S}mbit {seconds / 60:g}{latency}",
        sequence_ms=32,
        update_ms=44,
        lr=[0.032],  # Every method replaces the learning rate and the warmup.
        warmup=[0.1],
        tuning_seed=1,
        seeds=[21],
        arms=_METHODS,
    )


def _introduce(race: PacedRace, *, has_latency: bool) -> str:
    """Return the lines that tell the user what is about to run, and which part of it is emulated."""
    latency = f"a round trip of {_ROUND_TRIP_MS} ms" if has_latency else "no latency, which would need /dev/net/tun"
    return (
        f"Training the quick start's GPT from scratch on {race.workers} nodes, once with each method.\n"
        f"The nodes are emulated on this machine. Their links have {_MBIT_PER_S} Mbit/s and {latency}.\n"
        f"Each node computes for real, and then sleeps until it has used {race.sequence_ms:g} ms per sequence.\n"
    )


def _run_race(race: PacedRace, cluster: _Cluster) -> Results:
    """Train every method. A short probe comes first, because the learning-rate schedule needs the number of steps."""
    results: Results = {}
    for method in race.arms:
        print(f"{method.name}: measuring the step time ...", end=" ", flush=True)
        [probe] = race.probes(method)
        results[probe] = cluster.train(probe)

        print(f"{results[probe].get('step_s'):.2f} s. Training ...", end=" ", flush=True)
        [trial] = race.final_trials(method, results)
        results[trial] = cluster.train(trial)
        print("done.", flush=True)
    return results


def _report(race: PacedRace, results: Results) -> str:
    """Return the table of results, followed by a warning if this machine could not keep the nodes' pace."""
    trials = {name: trial for name, [trial] in race.reported_trials(results).items()}
    table = markdown([_row(name, trial, results[trial]) for name, trial in trials.items()])

    too_slow = [name for name, trial in trials.items() if results[trial].get("overrun", 0) > _MAX_OVERRUN]
    if too_slow:
        return f"{table}\n\nThis machine was too slow or too busy for the pace, and held back {', '.join(too_slow)}."
    return table


def _row(name: str, trial: Trial, run: Result) -> Row:
    n_steps = run.get("n_steps", 0)
    n_sequences = n_steps * configure(_CONFIG, trial).train.global_batch_size
    return {
        "method": name,
        "seconds": f"{n_steps * run.get('step_s', 0):.0f}",
        "steps": str(n_steps),
        "sequences": f"{n_sequences:,}",
        "validation loss": f"{run['val_loss']:.2f}",
    }


if __name__ == "__main__":
    sys.exit(main())
