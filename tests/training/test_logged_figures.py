"""The figures of metrics.jsonl have values that are known without the run, with micro-batches and across a resume."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from config import ModelConfig
from data.loader import TokenDataset
from decent import World
from decent.run.checkpoint import storage
from decent.run.reporting import clock, run_log
from decent.run.weights import model_code
from model import GPT
from tests.support.checkpoints import rewind, run_in
from tests.support.injection import inject, replacing
from tests.support.launcher import CONTEXT_LENGTH, EVAL_STEPS, STILL

N_WORKERS = 2
LOCAL_BATCH_SIZE = 5
GLOBAL_BATCH_SIZE = N_WORKERS * LOCAL_BATCH_SIZE
MICRO_BATCH_SIZE = 3  # A step has one pass of 3 sequences, and one of 2.
PASS_S = 1
STEP_S = 2 * PASS_S
INTERVALS = [range(5), range(5, 10), range(10, 12)]  # the steps before each evaluation
N_EVALUATED = EVAL_STEPS * GLOBAL_BATCH_SIZE

# Each of two workers sends the model once per step, in float32. Gossip aligns its 8,176 parameters, and pads them to
# five blocks of 1,024 per worker.
STEP_BYTES = {"pytorchddp": 4 * 8176, "decentdp": 4 * N_WORKERS * 5 * 1024}


def count_time_in_passes():
    """Replace the clock. As with a GPU, the host sees most of a pass's time only once it waits for the device."""
    now_s = 0
    queued_s = 0
    clock.time = run_log.time = SimpleNamespace(perf_counter=lambda: now_s)
    model_code.take_probe = lambda *_, **__: None  # Otherwise its pass would compile, before the log's time.

    @replacing(torch.nn.functional, "cross_entropy")
    def cross_entropy(original, *args):
        nonlocal now_s, queued_s
        is_compiling = now_s == 0
        now_s += 100 if is_compiling else PASS_S / 4
        queued_s += PASS_S * 3 / 4
        return original(*args)

    @replacing(World, "synchronize")
    def synchronize(*_):
        nonlocal now_s, queued_s
        now_s += queued_s
        queued_s = 0

    @replacing(storage, "copy_for_writer")
    def copy_for_writer(original, *args):
        nonlocal now_s
        now_s += 10
        return original(*args)


def load_best_model(run):
    saved = torch.load(run.dir / "best_model.pth", weights_only=True)
    gpt = GPT(ModelConfig(**saved["model_config"]), CONTEXT_LENGTH)
    gpt.load_state_dict(saved["model"])
    return gpt


def expected_figures(gpt, dataset, steps):
    """Return the figures after an interval, for a model that does not change. Each loss takes a single pass."""

    def loss_of(batch):
        _, loss = gpt(*batch)
        return loss.item()

    [val_sample] = dataset.evaluation("val", N_EVALUATED, N_EVALUATED)
    [train_sample] = dataset.evaluation("train", N_EVALUATED, N_EVALUATED)
    batches_of_rank_0 = [dataset.batch("train", step, slice(LOCAL_BATCH_SIZE), GLOBAL_BATCH_SIZE) for step in steps]

    return {
        "step": steps.stop,
        "tokens": steps.stop * GLOBAL_BATCH_SIZE * CONTEXT_LENGTH,
        "val_sequences": N_EVALUATED,
        "val_loss": loss_of(val_sample),
        "train_loss": loss_of(train_sample),
        "loss": np.mean([loss_of(batch) for batch in batches_of_rank_0]),
        "train_time_s": len(steps) * STEP_S,
        "total_train_time_s": steps.stop * STEP_S,
        "ms_per_step": 1000 * STEP_S,
        "tokens_per_s": GLOBAL_BATCH_SIZE * CONTEXT_LENGTH / STEP_S,
    }


def count_sent_bytes(run):
    return [metrics["sent_bytes_per_step"] * len(steps) for metrics, steps in zip(run.metrics, INTERVALS, strict=True)]


@pytest.mark.parametrize(
    ("backend", "stop", "n_repeated_exchanges"),
    [("decentdp", 5, 1), ("decentdp", 7, 0), ("pytorchddp", 7, 0)],
    ids=["gossip, resumed at an evaluation", "gossip, resumed between two", "DDP, resumed between two"],
)
def test_figures_have_their_known_values(launcher, tmp_path, backend, stop, n_repeated_exchanges):
    """A resume starts the last exchange again. If an evaluation has already counted it, it counts a second time."""
    keys = (
        f"train.backend={backend}",
        f"train.global_batch_size={GLOBAL_BATCH_SIZE}",
        f"train.micro_batch_size={MICRO_BATCH_SIZE}",
        f"log.checkpoint_interval={stop}",
        "log.keep_checkpoints=9",
        "log.run_name=run",
        *STILL,
    )
    options = {"n": N_WORKERS, "first": inject(count_time_in_passes), "code": 0}
    whole = launcher.run(*keys, **options)
    resumed = run_in(rewind(whole, tmp_path, to_step=stop), launcher, *keys, **options)

    gpt = load_best_model(whole)
    dataset = TokenDataset(launcher.corpus, CONTEXT_LENGTH, seed=42)
    for run in (whole, resumed):
        for metrics, steps in zip(run.metrics, INTERVALS, strict=True):
            expected = expected_figures(gpt, dataset, steps)
            assert {key: metrics[key] for key in expected} == pytest.approx(expected, rel=1e-6)

    assert count_sent_bytes(whole) == [n_steps * STEP_BYTES[backend] for n_steps in (5, 5, 2)]
    assert count_sent_bytes(resumed) == [n_steps * STEP_BYTES[backend] for n_steps in (5, 5 + n_repeated_exchanges, 2)]
