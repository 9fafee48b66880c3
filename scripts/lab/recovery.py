"""Measure what it costs to resume from some of the workers' states instead of from all of them.

    python -m scripts.lab.recovery

Each method trains docs/results/small.toml at a constant learning rate. The run is then resumed at an early and a late
step: from the state of one worker, as after an emergency checkpoint, and from the mean of all states but one, as after
the loss of a disk. The table says how far each resumed run is behind the uninterrupted one 60 to 120 steps later, in
validation loss and in steps. The lags in decent/run/checkpoint/manager.py come from these figures.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from config import load_config
from scripts.experiments import make_corpus

ROOT = Path(__file__).resolve().parents[2]
CONFIG = ROOT / "docs/results/small.toml"
RESUME_STEPS = (100, 400)
FIRST_OFFSET = 60  # The resumed runs are compared from this many steps after the resume...
LAST_OFFSET = 120  # ...up to this many.

COMMON = "train.compile=false train.amp=false log.eval_full=false log.eval_steps=8 log.eval_interval=20"
MUON = "train.optim.name=muon train.lr_schedule.lr=0.016 train.lr_schedule.eta_min=0.016"
METHODS = {  # the number of workers, and overrides
    "gossip, Muon, 4 workers": (4, MUON),
    "gossip, AccumAdamW, 8 workers": (8, "train.lr_schedule.eta_min=0.004"),
    "DiLoCo, Muon, 4 workers": (4, f"{MUON} train.backend=diloco"),
}

Curve = dict[int, float]  # validation loss by step


def main() -> None:
    make_corpus(load_config(CONFIG))

    print("| method | resumed at step | from | loss above the uninterrupted run | steps behind |")
    print("|---|---:|---|---:|---:|")

    for method, (n_workers, overrides) in METHODS.items():
        with TemporaryDirectory() as directory:
            compare(method, n_workers, overrides.split(), Path(directory))


def compare(method: str, n_workers: int, overrides: list[str], directory: Path) -> None:
    """Print the table rows of one method."""
    saving = [f"log.checkpoint_interval={RESUME_STEPS[0]}", "log.keep_checkpoints=9"]
    reference = train(directory / "reference", n_workers, max(RESUME_STEPS) + LAST_OFFSET, [*overrides, *saving])

    for step in RESUME_STEPS:
        for source, n_states in (("one worker", 1), ("all but one", n_workers - 1)):
            checkpoint = directory / f"{n_states}-states" / f"step-{step:09d}"
            shutil.copytree(directory / "reference/checkpoint" / checkpoint.name, checkpoint)
            for lost_file in sorted(checkpoint.glob("worker-*.pt"))[n_states:]:
                lost_file.unlink()

            run_dir = directory / f"from-{step}-with-{n_states}"
            resumed = train(run_dir, n_workers, step + LAST_OFFSET, [*overrides, f"checkpoint={checkpoint}"])
            loss_gap, steps_behind = lag(reference, resumed, first_step=step + FIRST_OFFSET)
            print(f"| {method} | {step} | {source} | {loss_gap:+.3f} | {steps_behind:.0f} |", flush=True)


def train(run_dir: Path, n_workers: int, n_steps: int, overrides: list[str]) -> Curve:
    launch = [sys.executable, "scripts/launch.py", f"--nproc_per_node={n_workers}"]
    run = [f"log_dir={run_dir.parent}", f"log.run_name={run_dir.name}", f"train.n_steps={n_steps}"]
    command = [*launch, "train.py", str(CONFIG), *COMMON.split(), *overrides, *run]
    subprocess.run(command, cwd=ROOT, check=True)

    evaluations = map(json.loads, (run_dir / "metrics.jsonl").read_text().splitlines())
    return {evaluation["step"]: evaluation["val_loss"] for evaluation in evaluations}


def lag(reference: Curve, resumed: Curve, *, first_step: int) -> tuple[float, float]:
    """Return the mean gap in loss from first_step on, and how many steps the reference takes to gain that much."""
    steps = [step for step in resumed if step >= first_step]
    loss_gap = float(np.mean([resumed[step] - reference[step] for step in steps]))

    nearby_steps = [step for step in reference if first_step - FIRST_OFFSET < step <= max(steps)]
    loss_per_step, _ = np.polyfit(nearby_steps, [reference[step] for step in nearby_steps], deg=1)
    return loss_gap, loss_gap / -loss_per_step


if __name__ == "__main__":
    main()
