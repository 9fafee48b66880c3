"""The advice in a run's closing lines. Each test follows it as printed, and checks that it does what it says."""

import errno
import pickle
import shlex
import shutil
import signal

import numpy as np
import pytest
import torch

from decent import DecentDP
from decent.run.data_history import DataHistory
from model import GPT
from scripts import sample
from tests.support.checkpoints import run_in
from tests.support.faults.processes import send_signal
from tests.support.injection import arm, inject, replacing
from tests.support.launcher import VOCAB_SIZE, write_corpus
from tests.unit.data.commands import run_main as prepare

pytestmark = pytest.mark.extended

LONG = ("train.n_steps=40", "log.eval_interval=2")
SHORT = "train.n_steps=4"  # for a new run of which only the start matters
SEEN = "WARNING] The model may have seen the validation text"


class Command:
    """A command that a user repeats in one directory, with more and more overrides."""

    def __init__(self, launcher, log_dir, *overrides, code=0, **options):
        self._launcher = launcher
        self._log_dir = log_dir
        self._overrides = overrides

        run = launcher.run(f"log_dir={log_dir}", *overrides, code=code, **options)
        self.lines = run.stderr[0].splitlines()
        self.dir = log_dir / self.line("Run directory").partition(f"{log_dir}/")[2].partition(" (")[0]
        self.steps = [int(line.split()[3].rstrip(",")) for line in self.lines if "Val loss" in line]  # evaluated ones

    def line(self, part):
        return next(line for line in reversed(self.lines) if part in line)

    def count(self, part):
        return sum(part in line for line in self.lines)

    def repeat(self, *overrides, **options):
        return Command(self._launcher, self._log_dir, *self._overrides, *overrides, **options)

    def follow(self, purpose, *overrides):
        advised = shlex.split(self.line(purpose).partition("run the same command with ")[2])
        return self.repeat(*overrides, *advised)

    def sample(self, capsys):
        """Follow the advice on generating text. Return the model that it names."""
        arguments = shlex.split(self.line("To generate text").partition("python -m decent sample ")[2])
        assert not sample.main(arguments)
        assert capsys.readouterr().out.strip()
        return arguments[0]

    @property
    def best(self):
        return torch.load(self.dir / "best_model.pth", weights_only=True)


@pytest.fixture
def train(launcher, tmp_path):
    return lambda *overrides, **options: Command(launcher, tmp_path / "my logs", *overrides, **options)


@pytest.fixture
def corpus(tmp_path):
    """Provide a corpus with a tokenizer of single characters."""
    directory = tmp_path / "corpus"
    write_corpus(directory)
    characters = dict(enumerate([" ", "\n", *map(chr, range(0x400, 0x400 + VOCAB_SIZE - 2))]))
    ids = {character: id_ for id_, character in characters.items()}
    (directory / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": VOCAB_SIZE, "itos": characters, "stoi": ids}))
    return directory


@pytest.fixture
def other_corpus(corpus):
    """Provide an unrelated corpus with the same tokenizer."""
    directory = shutil.copytree(corpus, corpus.with_name("other"))
    for split in ("train.bin", "val.bin"):
        np.roll(np.fromfile(directory / split, "<u2"), 1).tofile(directory / split)
    return directory


@pytest.fixture
def overfitting(corpus):
    """Provide the overrides for a run on 40 tokens, half of which are rare in the validation split."""
    tokens = np.concatenate([np.arange(20), np.arange(200, 220)])
    np.tile(np.random.default_rng(0).permutation(tokens), 5).astype("<u2").tofile(corpus / "train.bin")
    return (f"data_dir={corpus}", *LONG)


def split_anew(corpus):
    """Move the start of the training split into the validation split, as adding text and preparing it again does."""
    train, val = (np.fromfile(corpus / f"{split}.bin", "<u2") for split in ("train", "val"))
    np.concatenate([train[100:], val]).tofile(corpus / "train.bin")
    train[:100].tofile(corpus / "val.bin")


# --- Going on ---


def test_stopped_run_resumes_and_samples(train, corpus, capsys):
    stop = inject(send_signal, signal.SIGTERM).at_call(2, DecentDP, "mix")
    stopped = train(f"data_dir={corpus}", "log.run_name=007", "log.eval_interval=1000", first=stop, code=143)
    assert stopped.sample(capsys) == str(stopped.dir / "checkpoint")

    resumed = stopped.follow("to resume")
    assert (resumed.dir, resumed.steps) == (stopped.dir, [12])
    assert resumed.count("Resumed from")
    assert resumed.sample(capsys) == str(stopped.dir)


def test_run_without_a_name_trains_on_after_early_stopping(train, overfitting):
    stopped = train(*overfitting, "train.patience=2")
    resumed = stopped.follow("To train on,")
    assert resumed.dir == stopped.dir
    assert resumed.steps == list(range(stopped.steps[-1] + 2, 41, 2))


@pytest.mark.parametrize(
    "keys", [(), ("train.lr_schedule.warmup_steps=20",), ("train.backend=diloco", "train.outer_every=30")]
)
def test_cool_down_after_early_stopping_decays_the_rate(train, overfitting, keys):
    stopped = train(*overfitting, "train.patience=1", "train.lr_schedule.name=wsd", *keys)
    cooled = stopped.follow("To add a cool-down")
    assert stopped.steps[-1] < cooled.steps[0] <= cooled.steps[-1] < 40
    assert '"lr": 0.001,' in (cooled.dir / "metrics.jsonl").read_text().splitlines()[-1]  # eta_min


def test_cool_down_from_a_cosine_run_warns_of_its_rate(train):
    cosine = train("log.run_name=cosine", "train.n_steps=20", "log.keep_interval=15")
    schedule = ("train.lr_schedule.name=wsd", "train.lr_schedule.decay_steps=5", "train.n_steps=20")
    jumped = train("log.run_name=cool", *schedule, f"checkpoint={cosine.dir}/checkpoint/step-000000015")
    assert jumped.count("WARNING] The cool-down raises the learning rate")

    smooth = jumped.follow("The cool-down raises")
    assert smooth.steps[-1] == 20
    assert not smooth.count("learning rate")


# --- A better model ---


def test_lower_rate_after_overfitting_trains_a_new_run(train, overfitting):
    first = train(*overfitting, "log.run_name=a", "train.patience=4", "train.lr_schedule.eta_min=1e-2")
    assert first.count("WARNING] The validation loss has risen")
    best = first.best["val_loss"]

    second = first.follow("To try a lower learning rate", SHORT)
    assert second.steps[0] == 2
    assert "lr = 0.0033" in (second.dir / "config.toml").read_text()
    assert first.best["val_loss"] == best


def test_run_that_has_not_improved_its_model_is_tried_again_with_more_evaluations(train, other_corpus, overfitting):
    base = train(f"data_dir={other_corpus}", *LONG)
    tuned = train(*overfitting, f"init_from={base.dir}", "train.n_steps=4", "train.lr_schedule.lr=1")
    assert tuned.best["step"] == 0

    again = tuned.follow("To try a lower learning rate")
    assert again.steps == [0, 1, 2, 3, 4]
    assert not again.count(SEEN)  # The base model's dataset is another one.


def diverge():
    @replacing(GPT, "forward")
    def forward(original, gpt, *args, **options):
        logits, loss = original(gpt, *args, **options)
        return logits, loss * torch.nan if gpt.training else loss


def test_lower_rate_after_a_nan_trains_a_new_run(train):
    failed = train("log.run_name=a", first=inject(diverge), code=1)
    assert "training stops" in failed.lines[-1]

    again = failed.follow("training stops")
    assert again.steps == [5, 10, 12]
    assert "lr = 0.0033" in (again.dir / "config.toml").read_text()


# --- A command that trains nothing ---


@pytest.mark.parametrize("keys", [("train.patience=2",), ("train.n_steps=4",)])
def test_repeated_command_says_that_it_trains_nothing_and_a_new_run_does(train, overfitting, keys):
    first = train(*overfitting, "log.run_name=a", *keys)
    assert not first.count("Nothing was trained")

    idle = first.repeat("train.lr_schedule.lr=2e-3")
    assert idle.count("WARNING] Nothing was trained")
    assert not idle.count("lower learning rate")

    new = idle.follow("To train with these settings", SHORT)
    assert new.steps[:2] == [2, 4]
    assert "lr = 0.002" in (new.dir / "config.toml").read_text()


# --- Validation text that the model has seen ---


@pytest.mark.parametrize("architecture", ["gpt2", "llama"])
def test_more_text_trains_a_new_run_that_has_not_seen_its_validation_text(train, corpus, overfitting, architecture):
    first = train(*overfitting, "log.run_name=a", f"model.architecture={architecture}")
    second = first.repeat("log.run_name=b", f"init_from={first.dir}")
    split_anew(corpus)

    for run in (first, second):
        new = run.follow("To train on more text", SHORT)
        assert new.steps[0] == 2  # It has no model to evaluate at step 0.
        assert not new.count(SEEN)


@pytest.mark.parametrize("way", ["resume", "checkpoint", "init_from"])
def test_model_of_an_earlier_split_is_warned_of_until_the_original_is_trained_again(train, corpus, other_corpus, way):
    original = train(f"data_dir={other_corpus}", "log.run_name=original", "train.n_steps=5")
    keys = (f"data_dir={corpus}", "log.run_name=a", f"init_from={original.dir}")
    first = train(*keys)
    assert not first.count(SEEN)
    split_anew(corpus)

    overrides = () if way == "resume" else ("log.run_name=b", "init_from=None", f"{way}={first.dir}")
    leaking = first.repeat(*overrides, "train.n_steps=15")
    assert leaking.count(SEEN) == 2  # before training, and in the closing lines
    assert leaking.repeat("train.n_steps=16").count(SEEN) == 2

    sound = leaking.follow("To start from the original model")
    assert sound.count(f"initial weights from {original.dir}")
    assert sound.steps[-1] == 15
    assert not sound.count(SEEN)


def test_model_of_a_version_without_a_history_is_warned_of(train, corpus):
    first = train(f"data_dir={corpus}", "log.run_name=a")
    best = first.best
    del best["data_position"]["datasets"]
    torch.save(best, first.dir / "best_model.pth")

    keys = (f"init_from={first.dir}", "train.n_steps=3")
    assert not first.repeat(*keys, "log.run_name=b").count(SEEN)
    split_anew(corpus)
    assert first.repeat(*keys, "log.run_name=c").count(SEEN)


SMALL_RUN = ("log.run_name=a", "model.vocab_size=50304", "train.global_batch_size=1", "train.n_steps=3")
BY_POSITION = "--val-fraction=0.1"  # Unlike the default split, this one holds out other lines once a text has grown.


@pytest.fixture
def prepare_entries(tmp_path):
    """Provide a function that prepares a text of numbered lines, and returns the override for that dataset."""

    def prepare_entries(n_entries, out, *options, subject="ferry", by_line=True):
        entries = (f"Entry {i}: the {subject} left with {7 * i} crates on board.\n" for i in range(n_entries))
        (tmp_path / "text.txt").write_text("".join(entries))
        layout = ["--lines"] if by_line else []
        prepare("--input=text.txt", *layout, "--out", out, "--num-proc=1", *options, cwd=tmp_path)
        return f"data_dir={tmp_path / out}"

    return prepare_entries


def test_another_split_of_the_same_input_is_refused_until_its_validation_text_is_fixed(
    train, launcher, tmp_path, prepare_entries
):
    first = train(*SMALL_RUN, prepare_entries(200, "small", BY_POSITION))
    before = {name: (first.dir / name).read_bytes() for name in ("config.toml", "metrics.jsonl", "best_model.pth")}
    keys = (f"log_dir={first.dir.parent}", *SMALL_RUN, prepare_entries(220, "large", BY_POSITION), "train.n_steps=4")

    for way in ((), ("log.run_name=b", f"checkpoint={first.dir}"), ("log.run_name=c", f"init_from={first.dir}")):
        refused = launcher.run(*keys, *way, "train.global_batch_size=2", n=2, code=2)
        assert "prepare the dataset with --val" in refused.error_line()
    assert list(first.dir.parent.glob("[bc]")) == []
    assert {name: (first.dir / name).read_bytes() for name in before} == before

    (tmp_path / "unseen.txt").write_text("Nobody has been trained on this line. " * 5)
    assert not first.repeat(prepare_entries(220, "large", "--val", "unseen.txt"), "train.n_steps=5").count(SEEN)


def test_other_input_under_the_same_name_is_only_warned_of(train, prepare_entries):
    first = train(*SMALL_RUN, prepare_entries(200, "mine"))
    assert first.repeat(prepare_entries(220, "mine", subject="barge"), "train.n_steps=4").count(SEEN)


def test_single_text_that_has_grown_is_trained_on_without_a_warning(train, prepare_entries):
    first = train(*SMALL_RUN, prepare_entries(200, "mine", by_line=False))
    assert not first.repeat(prepare_entries(400, "mine", by_line=False), "train.n_steps=4").count(SEEN)


def accept_any_validation_text():
    DataHistory.has_other_split_of_input = False


def test_run_that_is_already_on_another_split_resumes(train, prepare_entries):
    first = train(*SMALL_RUN, prepare_entries(200, "mine", BY_POSITION))
    grown = prepare_entries(220, "mine", BY_POSITION)
    leaking = first.repeat(grown, "train.n_steps=4", first=inject(accept_any_validation_text))
    resumed = leaking.repeat("train.n_steps=5")
    assert resumed.steps[-1] == 5
    assert resumed.count(SEEN)


# --- A best model that could not be written ---


def fail_to_write_the_best_model(from_step):
    strike = arm()

    @replacing(torch, "save")
    def save(original, content, file):
        if "val_loss" in content and content["step"] >= from_step:
            strike()
            raise OSError(errno.ENOSPC, "No space left on device")
        original(content, file)


@pytest.mark.parametrize("from_step", [0, 12])
def test_unwritten_best_model_is_sampled_from_its_checkpoint(train, corpus, capsys, from_step):
    fault = inject(fail_to_write_the_best_model, from_step)
    run = train(f"data_dir={corpus}", "log.run_name=a", first=fault)
    assert "after step 12, could not be written" in run.line("WARNING")
    assert run.sample(capsys) == str(run.dir / "checkpoint/step-000000012")
    if from_step:  # A later command must not call the older model the best either.
        assert "after step 12, could not be written" in run.repeat().line("WARNING")


def test_unwritten_best_model_without_a_checkpoint_is_said_to_be_lost(train, overfitting, capsys):
    run = train(*overfitting, "log.checkpoint_interval=1000", first=inject(fail_to_write_the_best_model, 3))
    assert "No checkpoint has its weights" in run.line("could not be written")
    assert "after step 2," in run.line("Best saved model")
    assert run.sample(capsys) == str(run.dir)


def test_slow_start_is_announced_once_and_not_at_a_resume(launcher, tmp_path):
    for n_steps in (6, 12):
        run = run_in(tmp_path, launcher, "train.optim.accum_steps=8", f"train.n_steps={n_steps}", n=2, code=0)

    [warning] = [number for number, line in enumerate(run.log) if "config/decent-gpt2-tiny.toml" in line]
    first_step = next(number for number, line in enumerate(run.log) if "] Step " in line)
    assert warning < first_step
