"""What the docs promise for any valid case. Each function raises an AssertionError if a trial breaks its promise."""

import contextlib
import io
import math
import re
import signal
from collections.abc import Callable

import torch

from scripts import evaluate, export_hf, sample
from tests.combinations.space import (
    N_STEPS,
    Case,
    Layout,
    complete,
    follows_timings,
    island_size,
    n_replicas,
    with_change,
)
from tests.combinations.trial import N_CHARACTERS, Outcome, Trial
from tests.support.launcher import EVALUATION

NEAR = 0.3  # in nats; the loss falls by 0.5 to 1.5 in a run
RECORDS = ("train.log", "config.toml", "metrics.jsonl", "best_model.pth")

# docs/configuration.md: these keys say how a run is watched and where it computes, and not what it computes.
BYSTANDERS = (
    *("log.interval", "log.eval_interval", "log.eval_steps", "log.eval_full", "log.checkpoint_interval"),
    *("log.keep_checkpoints", "log.keep_interval", "in_memory", "train.device", "train.transport", "train.profile"),
    *("train.silence_limit_s", "train.stop_on_nan", "train.share_gpus", "train.patience", "length", "disks"),
)


class NotApplicable(Exception):
    """The docs do not make this promise for the case."""


def only_if(condition: object) -> None:
    if not condition:
        raise NotApplicable


def assert_identical(found: Outcome, expected: Outcome, *, with_losses: bool = True) -> None:
    found.require_success()
    assert found.saved_steps[-1] == expected.saved_steps[-1], f"ends at {found.saved_steps}, not {expected.saved_steps}"

    difference = (found.weights.unique(dim=0) - expected.weights.unique(dim=0)).abs().max()
    assert difference == 0, f"the weights differ by {difference:.2g}"
    if with_losses:
        for found_record, expected_record in zip(found.losses, expected.losses, strict=False):
            assert found_record == expected_record, f"logs {found_record}, not {expected_record}"
        assert len(found.losses) == len(expected.losses), "the number of evaluations differs"
        assert found.best_model["step"] == expected.best_model["step"], "the best model differs"


def assert_close(found: Outcome, expected: Outcome, case: Case) -> None:
    """Compare final losses. Quantization and 16-bit numbers turn a rounding error into a larger one."""
    found.require_success()
    is_coarse = case["train.amp"] or case["train.comm_dtype"] != "float32" or case["method"] == "streaming"
    averages_momentum = case["train.optim.name"] != "adamw" and case["method"] == "decentdp"
    tolerance = 0.03 if is_coarse or averages_momentum else 3e-4

    difference = abs(found.metrics[-1]["val_loss"] - expected.metrics[-1]["val_loss"])
    assert difference < tolerance, f"the last validation loss differs by {difference:.2g}"


def call(main: Callable[[list[str]], int], *arguments: object) -> str:
    """Run a command in this process, and return its output."""
    stdout = io.StringIO()
    stderr = io.StringIO()
    with contextlib.redirect_stdout(stdout), contextlib.redirect_stderr(stderr):
        code = main([str(argument) for argument in arguments])
    assert not code, f"{main.__module__} exits with {code}: {stderr.getvalue()}"
    return stdout.getvalue()


# --- One undisturbed run ---


def learns(trial: Trial) -> None:
    run = trial.undisturbed
    losses = [record["val_loss"] for record in run.metrics]
    assert all(loss is not None for loss in losses), losses
    assert min(losses) < math.log(N_CHARACTERS) - 0.1, losses
    assert run.metrics[-1]["step"] == N_STEPS or trial.case["train.patience"], run.metrics[-1]


def records_agree(trial: Trial) -> None:
    run = trial.undisturbed
    logged = [match.groups()[:3] for match in EVALUATION.finditer((run.dir / "train.log").read_text())]
    recorded = [(str(r["step"]), f"{r['val_loss']:.6f}", f"{r['train_loss']:.6f}") for r in run.metrics]
    assert logged == recorded, f"train.log has {logged}, and metrics.jsonl {recorded}"

    best = min(run.metrics, key=lambda record: record["val_loss"])
    assert (run.best_model["step"], run.best_model["val_loss"]) == (best["step"], best["val_loss"])

    for other_dir in run.place.glob("disk*/run"):  # docs/runs.md: each copy gets all files
        missing = [name for name in RECORDS if not (other_dir / name).exists()]
        assert not missing, f"{other_dir} lacks {missing}"

    has_reached_the_trace = run.metrics[-1]["step"] == N_STEPS
    if trial.case["train.profile"] and has_reached_the_trace:
        n_traces = len(list(run.place.glob("disk*/run/trace-*.json")))
        assert n_traces == trial.case["layout"].workers, f"{n_traces} traces"


def keeps_checkpoints(trial: Trial) -> None:
    case = trial.case
    run = trial.undisturbed
    last_step = run.metrics[-1]["step"]
    steps = range(trial.first_step + 1, last_step + 1)

    permanent = {step for step in steps if step % (case["log.keep_interval"] or math.inf) == 0}
    if case["train.lr_schedule.name"] == "wsd":
        permanent |= {N_STEPS - (case["train.lr_schedule.decay_steps"] or N_STEPS // 5)} & set(steps)

    interval = case["log.checkpoint_interval"] or case["log.eval_interval"]
    # A permanent checkpoint takes one of the places of log.keep_checkpoints while it is among the newest.
    scheduled = [step for step in steps if step % interval == 0 or step == last_step or step in permanent]
    promised = permanent | set(scheduled[-case["log.keep_checkpoints"] :])
    assert promised <= set(run.saved_steps), f"keeps {run.saved_steps}, not {sorted(promised)}"
    assert len(set(run.saved_steps) - permanent) <= case["log.keep_checkpoints"] + 1, run.saved_steps


def best_model_is_usable(trial: Trial) -> None:
    run = trial.undisturbed
    call(sample.main, run.dir, "--tokens", 30, "--prompt", "012")
    call(export_hf.main, run.dir, run.place / "export")

    has_padding = trial.case["model.vocab_size"] > N_CHARACTERS  # An export drops it, which lowers the loss.
    for model in [run.dir] if has_padding else [run.dir, run.place / "export"]:
        context_length = trial.case["train.context_length"]
        output = call(evaluate.main, model, trial.corpus / "val.bin", "--context-length", context_length)
        difference = abs(float(output.split()[0]) - run.best_model["val_loss"])
        tolerance = 0.01 if trial.case["train.amp"] else 2e-4
        assert difference < tolerance or not trial.case["log.eval_full"], f"{model.name} is off by {difference:.2g}"


# --- Two runs that must agree ---


def saved_configuration_repeats_the_run(trial: Trial) -> None:
    only_if(not follows_timings(trial.case))
    assert_identical(trial.run(config=trial.undisturbed.dir / "config.toml"), trial.undisturbed)


def resumes(trial: Trial) -> None:
    case = trial.case
    stopped = trial.stopped
    assert "Traceback" not in stopped.stderr, stopped.stderr[-700:]
    assert -signal.SIGALRM not in stopped.codes, "a worker hangs"
    assert N_STEPS not in stopped.saved_steps, "the run was not stopped"

    resumed = trial.run(after=stopped).require_success()
    has_emergency_checkpoint = any(stopped.place.glob("*/run/checkpoint/*-left"))
    if follows_timings(case) or has_emergency_checkpoint:
        only_if(resumed.metrics[-1]["step"] == trial.undisturbed.metrics[-1]["step"])
        rise = resumed.metrics[-1]["val_loss"] - trial.undisturbed.metrics[-1]["val_loss"]
        assert rise < NEAR, f"ends {rise:.2f} higher"
    else:
        assert_identical(resumed, trial.undisturbed)


def lengthens(trial: Trial) -> None:
    """docs/runs.md: with a constant rate, one run serves every length."""
    only_if(trial.case["train.lr_schedule.name"] != "cosine" and not follows_timings(trial.case))
    only_if(trial.undisturbed.metrics[-1]["step"] == N_STEPS)

    short = trial.run({"train.lr_schedule.name": "constant", "train.patience": None}, "train.n_steps=9")
    longer = trial.run({"train.patience": None}, after=short.require_success())
    assert_identical(longer, trial.undisturbed, with_losses=False)


def bystanders_change_nothing(trial: Trial) -> None:
    only_if(not follows_timings(trial.case) and trial.undisturbed.metrics[-1]["step"] == N_STEPS)
    simplest = complete({})
    changes = {name: simplest.get(name, "shared") for name in BYSTANDERS} | {"log.eval_interval": N_STEPS}
    assert_identical(trial.run(changes), trial.undisturbed, with_losses=False)


def micro_batches_only_round(trial: Trial) -> None:
    case = trial.case
    only_if(case["train.micro_batch_size"] and not (case["model.dropout"] or case["train.patience"]))
    only_if(not follows_timings(case))
    assert_close(trial.run({"train.micro_batch_size": None}), trial.undisturbed, case)


def one_replica_equals_one_worker(trial: Trial) -> None:
    """DDP, and a single island, average the gradient of the whole batch."""
    case = trial.case
    only_if(case["layout"].workers > 1 and n_replicas(case) == 1)
    only_if(not (case["model.dropout"] or case["train.patience"] or case.get("train.fragments") == "auto"))

    alone = {"layout": Layout(1), "train.island_size": 1, "train.topology": None, "train.shares": "equal"}
    assert_close(trial.run(alone), trial.undisturbed, case)


FOR_EVERY_CASE = (learns, records_agree, keeps_checkpoints, best_model_is_usable, resumes)
IN_TURN = (bystanders_change_nothing, saved_configuration_repeats_the_run, lengthens)  # Each needs further runs.
FOR_SOME_CASES = (micro_batches_only_round, one_replica_equals_one_worker)  # These need one, but rarely apply.


# --- One key changes ---


def is_inherited(case: Case, name: str, value: object) -> bool:
    """A resumed run keeps its sampling. One that names a source also keeps the model's sizes that are unset."""
    is_unset_size = name.startswith("model.") and value is None
    return name == "train.sampling" or (is_unset_size and case["source"] is not None)


def needs_a_new_run(case: Case, name: str, value: object) -> bool:
    """docs/runs.md: the seed, the backend, the context length, or a key of the model other than dropout."""
    if name == "method":
        return {case[name], value} != {"diloco", "streaming"}
    return name in ("train.seed", "train.context_length") or (name.startswith("model.") and name != "model.dropout")


def must_matter(case: Case, name: str, value: object) -> bool:
    """Return whether the docs say that changing a key to this value changes the weights."""
    changed = with_change(case, name, value)
    both = {case[name], value}
    has_peers = n_replicas(case) > 1
    is_muon = case["train.optim.name"] == "muon"
    sends_momentum = case["train.comm_dtype"] != "int1" if is_muon else case.get("train.optim.mean_of", 1) > 1
    auto_lengthens_steps = is_muon and has_peers and case.get("train.fragments") in (1, 3)
    has_outer_step = has_peers or case["method"] == "diloco"

    conditions = {  # Any other key that is no bystander always matters.
        "layout": n_replicas(case) != n_replicas(changed),
        "method": has_peers,
        "train.island_size": n_replicas(case) != n_replicas(changed),
        "train.fragments": has_peers,
        "train.comm_dtype": case["layout"].workers > island_size(case) and "auto" not in both,
        "train.topology": n_replicas(case) > 2 and "complete" in both,
        "train.topology_node_size": False,
        "train.average_moments_every": has_peers and sends_momentum and 0 in both,
        "train.outer_lr": has_outer_step,
        "train.outer_momentum": has_outer_step,
        "train.outer_exempt_small": has_outer_step,
        "train.shares": has_peers and island_size(case) == 1 and "per worker" in both,
        "train.step_scale": 1.5 in both or auto_lengthens_steps,
        "train.amp": "float16" in both,
        "train.grad_norm_clip": 0.05 in both,
        "train.micro_batch_size": False,
        "train.lr_schedule.warmup_steps": case["train.lr_schedule.name"] == "cosine",
        "model.n_positions": False,
    }
    return conditions.get(name, name not in BYSTANDERS)


def follows_a_change(trial: Trial, name: str, value: object) -> None:
    """Resume with one other value. The run must use it, or else ask for a new name, as docs/runs.md says."""
    case = trial.case
    changed_case = with_change(case, name, value)
    only_if(not case["train.patience"] or trial.undisturbed.metrics[-1]["step"] == N_STEPS)
    changed = trial.run(changed_case, after=trial.halfway)

    if needs_a_new_run(case, name, value) and not is_inherited(case, name, value):
        assert_refused(changed)
        if name == "method" or (case["source"] and name != "train.seed"):  # The source has the old model.
            return
        changed = trial.run(changed_case).require_success()
    else:
        changed.require_success()
        loss_before = min((record["train_loss"] for record in trial.halfway.metrics), default=math.log(N_CHARACTERS))
        later = [record for record in changed.metrics if record["step"] > trial.halfway.saved_steps[-1]]
        rise = max((record["train_loss"] - loss_before for record in later), default=0)
        assert rise < NEAR, f"the loss rises by {rise:.2f}"

    if follows_timings(case) or follows_timings(changed_case) or changed.metrics[-1]["step"] < N_STEPS:
        return

    if is_inherited(case, name, value) or (name in BYSTANDERS and name != "disks"):
        assert_identical(changed, trial.undisturbed, with_losses=False)
    elif must_matter(case, name, value):
        assert not torch.equal(changed.weights, trial.undisturbed.weights), "the new value is ignored"


def assert_refused(run: Outcome) -> None:
    assert set(run.codes) == {2}, f"exit codes {run.codes}: {run.stderr[-500:]}"
    assert re.fullmatch(r"\[[\d:]+ ERROR\] .*\n", run.stderr), f"the refusal is not one line: {run.stderr[-700:]}"


def is_refused(trial: Trial) -> None:
    """The only promise for a case that the docs forbid."""
    assert_refused(trial.run({"source": None}))
