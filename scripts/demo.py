"""Train a small GPT behind an emulated slow link with DDP, gossip and streaming DiLoCo, for the same time each.

    python -m decent demo                  # about three minutes, on fast cores
    python -m decent demo --seconds 60     # as long per method as in docs/results/slow-links.md

It prints how many steps each method completed and which loss it reached, and plots the losses against the time.

Training and traffic are real. The four nodes are emulated: they are network namespaces on this machine, whose links
the kernel limits to 5 Mbit/s. Each node also sleeps until a step has taken a fixed time, so that four of them can
share two cores. If the cores cannot keep that pace, the demo slows down nodes and links alike, and takes up to four
times as long. Other work on the machine distorts the result.

This needs Linux and iproute2, and either root or a system that allows user namespaces.
"""

import json
import math
import os
import shutil
import signal
import sys
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from config import load_config
from scripts.common.command_line import make_parser, with_exit_code
from scripts.common.figures import choose_image_path
from scripts.common.markdown_table import markdown
from scripts.experiments import last_line, make_corpus
from scripts.lab.forkserver import ForkServers, start_fork_servers
from scripts.lab.network import build_lab
from scripts.lab.race_plan import LATENCY_SWITCH, PACED_RESULT, Entrant, PacedRace
from scripts.lab.race_plot import draw_race
from scripts.lab.trials import Race, Result, Results, Row, Trial, command_of, configure

_CONFIG = ROOT / "config/quickstart.toml"

_N_NODES = 4
_MBIT_PER_S = 5
_ROUND_TRIP_MS = 60

_MIN_SECONDS = 12  # The shortest run has three steps, and DDP takes four seconds for each.
_OVERHEAD_S = 60  # roughly what the probes, starts and evaluations of all methods take

_STEP_S = 0.308  # of gossip and streaming in docs/results/slow-links.md, where the cores kept the pace
_MAX_LAG = 0.05  # A run that is slower than its pace by more than this fraction has fallen behind.
_HEADROOM = 1.4  # Cores keep a pace only with time to spare, because the links need them too.
_MAX_SLOWDOWN = 4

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
# Streaming tests the cores. Gossip would not do, because "auto" adapts its traffic to their speed.
_PACE_TEST = _METHODS[-1].model_copy(update={"probe_steps": 30})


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

    has_latency = _can_delay_packets()
    race = _plan_race(args.seconds, has_latency=has_latency)

    with ExitStack() as stack:
        cluster = stack.enter_context(_start_cluster(Race.parse(race.race)))
        make_corpus(load_config(_CONFIG))

        # `timeout` and `kill` then clean up as Ctrl-C does. The tokenizer's processes above must not inherit this.
        signal.signal(signal.SIGTERM, signal.default_int_handler)

        print(_introduce(race, has_latency=has_latency))
        step_s = _measure_step_s(race, cluster)
        slowdown = _choose_slowdown(step_s)
        print(_announce(slowdown, args.seconds), flush=True)

        if slowdown > 1:
            stack.close()  # A cluster's links are fixed, so slower ones need a new cluster.
            cluster = stack.enter_context(_start_cluster(Race.parse(race.race).slowed(slowdown)))
            race = _plan_race(args.seconds, has_latency=has_latency, slowdown=slowdown)
        results = _run_race(race, cluster)

    print(f"\n{_report(race, results)}")
    draw_race(race, _rescale_curves(results, slowdown), path=plot_path, config=_CONFIG, rivals=())
    print(f"\nSaved the plot to {plot_path}")


class _Cluster:
    """The emulated nodes, which train one trial after another."""

    def __init__(self, servers: ForkServers, *, run_dir: Path, log: Path) -> None:
        self._servers = servers
        self._run_dir = run_dir
        self._log = log

    def train(self, trial: Trial) -> Result:
        module, *arguments = command_of(_CONFIG, trial, self._run_dir)
        if not self._servers.run(module, arguments):
            raise ValueError(f"training on the emulated nodes failed: {last_line(self._log)}")

        result = json.loads((self._run_dir / PACED_RESULT).read_text())
        shutil.rmtree(self._run_dir)
        return result


@contextmanager
def _start_cluster(links: Race) -> Generator[_Cluster]:
    """Keep the nodes running inside the block. They write only into a temporary directory."""
    with TemporaryDirectory(prefix="decent-demo-") as directory:
        run_dir = Path(directory, "run")
        log = Path(directory, "workers.log")
        rates = [links.bandwidth] * _N_NODES

        with (
            build_lab(rates, links.latency_ms, run_dir / LATENCY_SWITCH, rootless=os.geteuid() != 0) as lab,
            open(log, "w") as output,
            start_fork_servers(lab, 1, output, env={"TMPDIR": directory}) as servers,
        ):
            yield _Cluster(servers, run_dir=run_dir, log=log)


def _can_delay_packets() -> bool:
    """Return whether this user may create the tap devices of a link with latency."""
    try:
        os.close(os.open("/dev/net/tun", os.O_RDWR))
    except OSError:
        return False
    return True


def _plan_race(seconds: int, *, has_latency: bool, slowdown: int = 1) -> PacedRace:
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
        arms=[method.model_copy(update={"slowdown": slowdown}) for method in _METHODS],
    )


def _introduce(race: PacedRace, *, has_latency: bool) -> str:
    """Return the lines that tell the user what is about to run, and which part of it is emulated."""
    latency = f"a round trip of {_ROUND_TRIP_MS} ms" if has_latency else "no latency, which would need /dev/net/tun"
    return (
        f"Training the quick start's GPT from scratch on {race.workers} nodes, once with each method.\n"
        f"The nodes are emulated on this machine. Their links have {_MBIT_PER_S} Mbit/s and {latency}.\n"
        f"Each node computes for real, and then sleeps until it has used {race.sequence_ms:g} ms per sequence.\n"
    )


def _measure_step_s(race: PacedRace, cluster: _Cluster) -> float:
    """Return the time of a step that takes _STEP_S on cores that keep the pace. Other work lengthens it."""
    print("Testing whether this machine keeps that pace ...", end=" ", flush=True)
    [probe] = race.probes(_PACE_TEST)
    step_s = cluster.train(probe).get("step_s", 0)
    print(f"a step takes {step_s:.2f} s, and should take {_STEP_S:.2f} s.")
    return step_s


def _choose_slowdown(step_s: float) -> int:
    """Return how many times slower the nodes and links should be, given the step time at their full speed."""
    ratio = step_s / _STEP_S
    if ratio <= 1 + _MAX_LAG:
        return 1
    return min(math.ceil(_HEADROOM * ratio), _MAX_SLOWDOWN)


def _announce(slowdown: int, seconds: int) -> str:
    """Return the lines that say whether the demo slows down, and how long it will take."""
    minutes = slowdown * (len(_METHODS) * seconds + _OVERHEAD_S) / 60
    duration = f"The demo will take about {minutes:.0f} minutes.\n"
    if slowdown == 1:
        return duration
    return (
        f"So compute and links are both slowed down {slowdown} times, "
        f"and each method trains for {slowdown * seconds} s instead of {seconds}.\n"
        f"The step times, the table and the plot are converted back to full speed.\n{duration}"
    )


def _run_race(race: PacedRace, cluster: _Cluster) -> Results:
    """Train every method. A short probe comes first, because the learning-rate schedule needs the number of steps."""
    results: Results = {}
    for method in race.arms:
        print(f"{method.name}: measuring the step time ...", end=" ", flush=True)
        [probe] = race.probes(method)
        results[probe] = cluster.train(probe)

        step_s = results[probe].get("step_s", 0) / method.slowdown
        print(f"{step_s:.2f} s. Training ...", end=" ", flush=True)
        [trial] = race.final_trials(method, results)
        results[trial] = cluster.train(trial)
        print("done.", flush=True)
    return results


def _report(race: PacedRace, results: Results) -> str:
    """Return the table of results, followed by a warning if this machine could not keep the nodes' pace."""
    table = markdown([_row(race, method, results) for method in race.arms])

    too_slow = [method.name for method in race.arms if _fell_behind(race, method, results)]
    if too_slow:
        return f"{table}\n\nThis machine was too slow or too busy for the pace, and held back {', '.join(too_slow)}."
    return table


def _fell_behind(race: PacedRace, method: Entrant, results: Results) -> bool:
    """Return whether a method missed its pace in training, or in its probe, which then gave it too few steps."""
    [probe] = race.probes(method)
    [trial] = race.final_trials(method, results)
    runs = (results[probe], results[trial])

    # "overrun" covers only the padded computation. The step time also shows a slow codec, but DDP's is mostly traffic.
    lags = [run.get("overrun", 0) for run in runs]
    if not configure(_CONFIG, trial).train.backend_facts.replicas_are_equal:
        lags += [run.get("step_s", 0) / (method.slowdown * _STEP_S) - 1 for run in runs]
    return max(lags) > _MAX_LAG


def _row(race: PacedRace, method: Entrant, results: Results) -> Row:
    [trial] = race.final_trials(method, results)
    run = results[trial]
    n_steps = run.get("n_steps", 0)
    n_sequences = n_steps * configure(_CONFIG, trial).train.global_batch_size
    return {
        "method": method.name,
        "seconds": f"{n_steps * run.get('step_s', 0) / method.slowdown:.0f}",
        "steps": str(n_steps),
        "sequences": f"{n_sequences:,}",
        "validation loss": f"{run['val_loss']:.2f}",
    }


def _rescale_curves(results: Results, slowdown: int) -> Results:
    """Return the results with the times of their curves converted back to full speed."""
    rescaled: Results = {}
    for trial, run in results.items():
        curve = [(minutes / slowdown, loss) for minutes, loss in run.get("curve", [])]
        rescaled[trial] = {**run, "curve": curve}
    return rescaled


if __name__ == "__main__":
    sys.exit(main())
