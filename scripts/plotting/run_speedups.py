"""The conclusion of `plot`: how many times sooner than DDP another method has reached its final loss.

Two curves cannot show that, because most of a run's last gains come from the decay of its learning rate. So it takes
finished runs of DDP with several lengths.
"""

import math
from collections import defaultdict
from itertools import pairwise
from statistics import fmean

from scripts.common.run_files import RunFiles, is_number, name_backend
from scripts.plotting.loss_curve import Curve, Speedup, find_speedup
from scripts.plotting.run_differences import list_evaluation_sizes
from scripts.plotting.run_seeds import group_seeds
from scripts.plotting.run_table import find_caveat, name_directory, shorten_name

_MAX_RISE = 0.25  # in nats. A run that ends further above its best loss has diverged.


def describe_speedups(runs: list[RunFiles]) -> list[str]:
    """Return a sentence per finished or diverged run of another method, if comparable DDP runs differ in length."""
    ended = [run for run in dict.fromkeys(runs) if _has_ended(run)]  # A run may be named twice.

    # Runs with one task and one evaluation have the same references, so these are looked for only once.
    ddp_runs: dict[str, list[RunFiles]] = defaultdict(list)
    other_runs: dict[tuple[str, str], list[RunFiles]] = defaultdict(list)
    for run in ended:
        if _is_ddp(run):
            ddp_runs[_describe_task(run)].append(run)
        else:
            other_runs[_describe_task(run), _describe_evaluation(run)].append(run)

    sentences: dict[RunFiles, list[str]] = {}
    for (task, _), alike in other_runs.items():
        references = [ddp for ddp in ddp_runs[task] if _have_same_data(alike[0], ddp)]
        if _have_several_lengths(references):
            sentences |= _compare_all(alike, references)
    return [sentence for run in ended for sentence in sentences.get(run, [])]


def _compare_all(runs: list[RunFiles], ddp_runs: list[RunFiles]) -> dict[RunFiles, list[str]]:
    diverged = [ddp for ddp in ddp_runs if _has_diverged(ddp)]
    sound = [ddp for ddp in ddp_runs if not _has_diverged(ddp)]
    curve = _find_best_by_length(sound)

    sentences = {}
    for run in runs:
        if _has_diverged(run):
            sentences[run] = [_explain_divergence(run, diverged=run)]
        elif len(curve) > 1:
            sentences[run] = [_compare(run, sound, curve)]
        else:
            sentences[run] = [_explain_divergence(run, diverged=ddp) for ddp in diverged]
    return sentences


def _have_several_lengths(runs: list[RunFiles]) -> bool:
    return len({run.config["train.n_steps"] for run in runs}) > 1


def _find_best_loss(run: RunFiles) -> float:
    return min(evaluation["val_loss"] for evaluation in run.evaluations if is_number(evaluation["val_loss"]))


def _has_diverged(run: RunFiles) -> bool:
    last_loss = run.evaluations[-1]["val_loss"]
    return not is_number(last_loss) or last_loss > _find_best_loss(run) + _MAX_RISE


def _explain_divergence(run: RunFiles, *, diverged: RunFiles) -> str:
    last = diverged.evaluations[-1]
    if is_number(last["val_loss"]):
        symptom = f"has risen from {_find_best_loss(diverged):.3f} to {last['val_loss']:.3f}"
    else:
        symptom = f"is not finite at step {last['step']:,}"

    return (
        f"{shorten_name(name_directory(run))} cannot be compared with DDP, because the loss of "
        f"{shorten_name(name_directory(diverged))} {symptom}"
    )


def _has_ended(run: RunFiles) -> bool:
    """Return whether a run's last evaluation is that of its last step, or has a loss that is not finite."""
    if not run.evaluations:
        return False
    last = run.evaluations[-1]
    return last["step"] == run.config["train.n_steps"] or not is_number(last["val_loss"])


def _is_ddp(run: RunFiles) -> bool:
    return run.config["train.backend"] == name_backend("pytorchddp")


def _describe_task(run: RunFiles) -> str:
    """Return a text that is equal for runs with the same model, initial weights and batch."""
    keys = [*sorted(key for key in run.config if key.startswith("model.")), "init_from", "train.global_batch_size"]
    return str([(key, run.config.get(key)) for key in keys])


def _describe_evaluation(run: RunFiles) -> str:
    """Return a text with all that _have_same_data() looks at."""
    return str([run.config["train.context_length"], list_evaluation_sizes([run]), run.data, run.config["data_dir"]])


def _have_same_data(a: RunFiles, b: RunFiles) -> bool:
    """Return whether two runs were trained on the same data, and evaluated on the same sequences."""
    if find_caveat([a, b]):
        return False
    if a.data and b.data:
        return a.data.training == b.data.training
    return True  # find_caveat() has compared their paths.


def _find_best_by_length(runs: list[RunFiles]) -> Curve:
    """Return the lowest final loss for each number of steps, fewest first. Seeds count as their mean."""
    best: Curve = {}
    for seeds in group_seeds(runs):
        n_steps = seeds[0].config["train.n_steps"]
        mean_loss = fmean(run.evaluations[-1]["val_loss"] for run in seeds)
        best[n_steps] = min(mean_loss, best.get(n_steps, math.inf))
    return dict(sorted(best.items()))


def _compare(run: RunFiles, ddp_runs: list[RunFiles], curve: Curve) -> str:
    """Return the sentence. DDP counts with the lowest loss of its settings, and the fastest steps of its runs."""
    name = shorten_name(name_directory(run))
    for shorter, longer in pairwise(curve):
        if curve[longer] >= curve[shorter]:
            return (
                f"{name} cannot be compared with DDP, whose run of {longer:,} steps has ended no lower than "
                f"that of {shorter:,}"
            )

    why_not_time = _explain_incomparable_times([run, *ddp_runs])
    cost = "step" if why_not_time else "total_train_time_s"
    last = run.evaluations[-1]

    # Each job may have had other nodes, and slow ones must not count against DDP.
    ddp_step_cost = min(ddp.evaluations[-1][cost] / ddp.config["train.n_steps"] for ddp in ddp_runs)
    speedup = find_speedup(last["val_loss"], curve, max(curve) * ddp_step_cost / last[cost])

    measure = "training time"
    if why_not_time:
        measure = f"steps and not in time. Times are not compared, because {why_not_time}"
    return f"{name} reached its final loss {_format_speedup(speedup)} than DDP, in {measure}"


def _format_speedup(speedup: Speedup) -> str:
    if speedup.value >= 1:
        qualifier = {"": "", "over": "at least ", "under": "at most "}[speedup.bound]
        return f"{qualifier}{speedup.value:.2f} times sooner"

    qualifier = {"": "", "over": "at most ", "under": "at least "}[speedup.bound]
    return f"{qualifier}{1 / speedup.value:.2f} times later"


def _explain_incomparable_times(runs: list[RunFiles]) -> str | None:
    """Return why the runs' times say nothing about their methods, if there is a reason."""
    all_hardware = {hardware for run in runs for hardware in run.hardware}

    # The log of a branch does not cover all its steps.
    if any(not run.hardware or run.config.get("checkpoint") for run in runs):
        return "the hardware of a run is unknown"
    if any(hardware.shares_gpus for hardware in all_hardware):
        return "workers have shared GPUs"
    if all(hardware.n_nodes == 1 for hardware in all_hardware):
        return "the runs had one node"
    if len(all_hardware) > 1:
        return "the runs' hardware differs"
    if not all(run.evaluations[-1].get("total_train_time_s") for run in runs):
        return "a run has recorded no time"
    return None
