"""The core trains without the extensions, and a run imports all of its code before the ranks compare it."""

import os
import shutil
import signal
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from decent.join.notes import JoinNote, worker_environment
from decent.ranks.launch import Notes
from tests.support.checkpoints import SAVING, assert_equal, rewind, run_in, saved_states
from tests.support.extensions import EXTENSION_MODULES
from tests.support.fork_server import ForkServer
from tests.support.injection import inject, replacing
from tests.support.launcher import ROOT, Launcher, assert_refused, copy_checkout, timeless

pytestmark = pytest.mark.extended

OUR_PACKAGES = ("config", "data", "decent", "model", "optim", "scripts")

TINY = (
    *("log.wandb_log=false", "log.eval_interval=5", "log.eval_steps=2", "train.compile=false"),
    *("train.n_steps=12", "train.lr_schedule.warmup_steps=2", "train.global_batch_size=8", "train.context_length=16"),
    *("model.n_layers=1", "model.n_heads=2", "model.n_embd=16", "model.vocab_size=300"),
)
MUON = "train.optim.name=muon"
DILOCO = ("train.backend=diloco", "train.outer_every=4")
LLAMA = "model.architecture=llama"


# --- Without the extensions ---


@pytest.fixture(scope="module")
def core(tmp_path_factory):
    """Provide a copy of the checkout without any extension."""
    root = tmp_path_factory.mktemp("core")
    copy_checkout(root)
    for module in EXTENSION_MODULES:
        path = root / module.replace(".", "/")
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.with_suffix(".py").unlink()

    (root / "decent/diloco/__pycache__").mkdir(parents=True)  # `git rm` leaves such directories behind.
    (root / "decent/models/llama/__pycache__").mkdir(parents=True)
    return root


@pytest.fixture(scope="module")
def core_launcher(core, tmp_path_factory):
    server = ForkServer(core)
    yield Launcher(tmp_path_factory.mktemp("train"), server)
    server.stop()


@pytest.mark.parametrize("name", ["gpt2-small.toml", "decent-gpt2-small.toml"])
def test_papers_jobs_train_and_resume_with_the_same_bits(launcher, core, core_launcher, tmp_path, name):
    def train(place, launcher, root):
        options = {"n": 4, "nodes": 2, "config": root / "config" / name, "train_py": root / "train.py"}
        return run_in(place, launcher, *TINY, *SAVING, **options, code=0)

    expected = train(tmp_path / "whole", launcher, ROOT)
    started = train(tmp_path / "core", core_launcher, core)
    resumed = train(rewind(started, tmp_path / "resumed", to_step=5), core_launcher, core)
    assert "step-000000005: step 5" in resumed.stderr[0]

    for run in (started, resumed):
        assert timeless(run) == timeless(expected)
        assert_equal(saved_states(run), saved_states(expected))


@pytest.mark.parametrize(
    ("overrides", "module"),
    [
        (DILOCO, "decent.diloco"),
        (("train.backend=diloco", "train.streaming=true"), "decent.diloco"),
        (("train.comm_dtype=int8",), "decent.codecs.int8"),
        (("train.comm_dtype=int1",), "decent.codecs.int1"),
        (("train.comm_dtype=auto",), "decent.codecs.int8"),
        ((MUON,), "decent.codecs.int8"),  # for the momentum
        ((LLAMA,), "decent.models.llama"),
    ],
)
def test_selected_extension_that_is_missing_gets_one_line(core, core_launcher, overrides, module):
    run = core_launcher.run(*overrides, n=2, train_py=core / "train.py")
    assert_refused(run, module, "lacks that extension")


@pytest.mark.parametrize("command", ["join", "predict", "netlab"])
def test_command_of_a_missing_extension_gets_one_line(core, command):
    result = subprocess.run([sys.executable, "-m", "decent", command], cwd=core, capture_output=True, text=True)
    [line] = result.stderr.splitlines()
    assert result.returncode == 2
    assert "lacks that extension" in line


# --- When the code is imported ---


class LateImports:
    """A finder for sys.meta_path that finds nothing. It lists the modules of ours that are imported in a file."""

    def __init__(self, path):
        self.path = path

    def find_spec(self, name, *_):
        if name.partition(".")[0] in OUR_PACKAGES:
            with open(self.path, "a") as file:
                print(name, file=file)


def list_late_imports():
    """Forget what the launcher's server has imported, and list what this rank imports after comparing its code."""
    for name in [name for name in sys.modules if name.partition(".")[0] in OUR_PACKAGES]:
        del sys.modules[name]
    finder = LateImports(Path(f"late-{os.environ['RANK']}").absolute())

    @replacing(import_module("decent.run.start"), "describe_program")
    def describe_program(original):
        finder.path.write_text("")
        sys.meta_path.insert(0, finder)
        return original()


def fail_after_step_8(fault):
    @replacing(import_module("decent.decent_dp").DecentDP, "exchange")
    def exchange(original, model):
        if model.step == 7 and fault == "error":
            raise RuntimeError("a bug")
        if model.step == 7 and fault == "NaN":
            model.module.wte.weight.detach().fill_(float("nan"))
        if model.step == 7 and fault.startswith("SIG"):
            os.kill(os.getpid(), signal.Signals[fault])
        original(model)


def assert_no_late_imports(run):
    assert [(run.cwd / f"late-{rank}").read_text() for rank in range(2)] == ["", ""]


@pytest.mark.parametrize(
    "overrides",
    [
        (),
        ("train.backend=pytorchddp", "train.comm_dtype=auto"),
        (MUON,),
        ("train.comm_dtype=int1", "train.optim.mean_of=2"),
        ("train.comm_dtype=auto", "train.fragments=auto"),
        (*DILOCO, "train.comm_dtype=int8"),
        ("train.backend=diloco", "train.streaming=true"),
    ],
    ids=lambda overrides: " ".join(overrides) or "gossip",
)
def test_no_module_is_imported_late_in_a_run_or_its_resume(launcher, tmp_path, overrides):
    for n_steps in (8, 12):
        options = {"n": 2, "first": inject(list_late_imports), "code": 0}
        assert_no_late_imports(run_in(tmp_path, launcher, *overrides, f"train.n_steps={n_steps}", **options))


def test_no_module_is_imported_late_for_llama_also_if_it_is_inherited(launcher):
    pretrained = launcher.run(LLAMA, n=2, first=inject(list_late_imports), code=0)
    assert_no_late_imports(pretrained)
    assert_no_late_imports(launcher.run(f"init_from={pretrained.dir}", n=2, first=inject(list_late_imports), code=0))


@pytest.mark.parametrize(("fault", "code"), [("SIGKILL", 1), ("SIGTERM", 143), ("error", 1), ("NaN", 1)])
def test_no_module_is_imported_late_after_a_failure(launcher, fault, code):
    run = launcher.run(n=2, first=inject(list_late_imports) + inject(fail_after_step_8, fault).on_rank(1))
    assert run.codes[0] == code, run.stderr
    assert_no_late_imports(run)


def run_like_join(launcher, notes, *overrides):
    options = {"env": worker_environment(notes), "rank_0_hosts_store": True, "first": inject(list_late_imports)}
    return launcher.run(*overrides, n=2, **options, code=0)


def test_no_module_is_imported_late_under_join(launcher, tmp_path):
    assert_no_late_imports(run_like_join(launcher, Notes(tmp_path)))


def test_setting_that_selects_other_code_is_named_instead_of_that_code(launcher):
    run = launcher.run(n=2, last_rank=("train.comm_dtype=int8",), first=inject(list_late_imports))
    assert "train.comm_dtype is int8 on rank 1" in run.error_line()


def test_join_compares_the_same_code_with_any_codec(launcher, tmp_path):
    """A newcomer's rehearsal runs without train.comm_dtype."""

    def find_published_program(comm_dtype):
        notes = Notes(tmp_path / comm_dtype)
        (tmp_path / comm_dtype).mkdir()
        run_like_join(launcher, notes, f"train.comm_dtype={comm_dtype}")
        return notes.read(JoinNote.RUN)["program"]

    assert find_published_program("auto") == find_published_program("float32")
