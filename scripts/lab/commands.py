"""The benchmark of the commands that use a trained model. It times whole processes, with their imports."""

import argparse
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from scripts.lab.timing import Row, alternate, compare

ROOT = Path(__file__).resolve().parents[2]

_HEAD_SIZE = 64  # as in all sizes of GPT-2


def measure_commands(args: argparse.Namespace) -> list[Row]:
    """Time sample, evaluate and export_hf on a new run, each against the same task in transformers."""
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        run = _train(args, directory)
        export = directory / "export"
        run_python("-m", "decent", "export_hf", run, export)

        text = directory / "data/train.bin"
        output = directory / "output"
        remove_output = partial(shutil.rmtree, output, ignore_errors=True)
        tasks = {  # the arguments of our command, and those of commands_in_transformers.py
            "sample": ([run, "--tokens", args.sampled_tokens], [export, args.sampled_tokens]),
            "evaluate": ([run, text, "--max-tokens", args.scored_tokens + 1], [export, text, args.scored_tokens]),
            "export_hf": ([run, output], [export, output]),
        }

        rows: list[Row] = []
        for command, (own_arguments, peer_arguments) in tasks.items():
            variants = {"ours": partial(run_python, "-m", "decent", command, *own_arguments)}
            if find_spec("transformers"):
                peer = "scripts.lab.commands_in_transformers"
                variants["transformers"] = partial(run_python, "-m", peer, command, *peer_arguments)

            times_s = alternate(variants, args.rounds, warm_ups=0, before=remove_output)
            base = "transformers" if "transformers" in variants else "ours"
            rows += [row | {"arm": f"{command}, {row['arm']}"} for row in compare(times_s, base=base)]
        return rows


def _train(args: argparse.Namespace, directory: Path) -> Path:
    """Return a run of one step. The commands check a model against what train.py has stored about it."""
    run_python("-m", "decent", "sotu", "--out", directory / "data")

    overrides = [
        f"data_dir={directory / 'data'}",
        f"log_dir={directory}",
        "log.run_name=run",
        "log.wandb_log=false",
        "log.eval_steps=1",
        f"model.n_layers={args.n_layers}",
        f"model.n_embd={args.n_embd}",
        f"model.n_heads={args.n_embd // _HEAD_SIZE if args.n_embd % _HEAD_SIZE == 0 else 4}",
        f"train.context_length={args.context_length}",
        "train.global_batch_size=1",
        "train.n_steps=1",
        "train.lr_schedule.warmup_steps=0",
        "train.compile=false",
        "train.amp=false",
    ]
    run_python("-m", "decent", "train", ROOT / "config/gpt2-small.toml", *overrides)
    return directory / "run"


def run_python(*arguments: object, env: dict[str, str] | None = None) -> None:
    """Run a Python process without showing its output. Raise a ValueError with its last line if it fails."""
    words = [str(argument) for argument in arguments]
    command = [sys.executable, *words]
    process = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, errors="replace")
    if process.returncode != 0:
        last_line = process.stderr.strip().rpartition("\n")[2]
        raise ValueError(f"`python {' '.join(words[:3])}` ended with exit code {process.returncode}: {last_line}")
