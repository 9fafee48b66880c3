"""`decent launch` ends like a single process: with its workers' exit code, and without a report of its own."""

import os
import runpy
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from scripts.launch import main as launch
from tests.support.injection import inject
from tests.support.launcher import ROOT, wait_until
from tests.support.light_programs import fail_to_save_on_ctrl_c, imitate_training, raise_key_error
from tests.support.ports import listening_addresses

LAUNCH = [sys.executable, str(ROOT / "scripts/launch.py"), "--nproc_per_node=2"]


def write_worker(directory, on_rank_1):
    (directory / "worker.py").write_text(inject(imitate_training, on_rank_1).as_code(directory))


def run_workers(directory, on_rank_1=None, *, send):
    """Send a signal to the launcher, and return its exit code as a shell reports it, and the lines of stderr."""
    write_worker(directory, on_rank_1)
    with subprocess.Popen([*LAUNCH, "worker.py"], cwd=directory, stderr=subprocess.PIPE, text=True) as process:
        wait_until((directory / "ready1").exists)
        process.send_signal(send)
        _, stderr = process.communicate(timeout=90)
    return (process.returncode if process.returncode >= 0 else 128 - process.returncode), stderr.splitlines()


def launch_in_this_process(on_rank_1, options):
    write_worker(Path.cwd(), on_rank_1)
    sys.argv = [*LAUNCH[1:], *options, "worker.py"]
    runpy.run_path(sys.argv[0], run_name="__main__")


def run_failing_workers(launcher, on_rank_1, *options):
    """Return the exit code and the lines of stderr of a forked `decent launch`, which need not import torch again."""
    run = launcher.run_instead(inject(launch_in_this_process, on_rank_1, options))
    return run.codes[0], run.stderr[0].splitlines()


@pytest.mark.parametrize(("number", "expected"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGUSR1, 0)])
def test_signal_reaches_the_workers_and_gives_its_exit_code(tmp_path, number, expected):
    assert run_workers(tmp_path, send=number) == (expected, [])


def test_failure_to_save_is_not_reported_as_a_clean_stop(tmp_path):
    assert run_workers(tmp_path, fail_to_save_on_ctrl_c, send=signal.SIGINT) == (1, [])


def test_traceback_of_a_users_script_is_the_last_output(launcher):
    exit_code, lines = run_failing_workers(launcher, raise_key_error)
    assert (exit_code, lines[-1]) == (1, "KeyError: 'mine'")
    assert sum(line.startswith("Traceback") for line in lines) == 1


def test_killed_worker_is_named(launcher):
    exit_code, [line] = run_failing_workers(launcher, partial(signal.raise_signal, signal.SIGKILL))
    assert exit_code == 137
    assert "rank 1 " in line


def test_redirected_error_is_pointed_to(launcher):
    exit_code, [line] = run_failing_workers(launcher, partial(sys.exit, 3), "--redirects=3", "--log-dir=logs")
    assert exit_code == 3
    assert "logs/" in line


@pytest.mark.parametrize("restarts", [0, 3])
def test_configuration_alone_runs_train_py_and_a_typo_gives_one_line(launcher, tmp_path, restarts):
    command = [*LAUNCH, f"--max-restarts={restarts}", launcher.config, "train.n_stpes=5"]
    env = launcher.environment(tmp_path, None)
    process = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=90)
    assert (process.returncode, process.stderr.count("\n")) == (2, 1), process.stderr
    assert "train.n_stpes" in process.stderr


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("--nproc_per_node=0 train.py", "--nproc_per_node=0"),
        ("--nproc_per_node=four train.py", "--nproc_per_node=four"),
        ("--max-restarts=-1 train.py", "max_restarts"),
        ("--nproc_per_nod3=2 train.py", "--nproc_per_nod3"),
        ("--nproc_per_node=2", "training_script"),
        ("trian.py", "trian.py"),
    ],
)
def test_invalid_argument_gives_one_line(refusal, monkeypatch, arguments, named):
    monkeypatch.setattr(os, "environ", dict(os.environ))
    assert named in refusal(launch, *arguments.split())


PLAIN_TORCH = """
import subprocess, torch.distributed as dist
dist.init_process_group("gloo")
subprocess.run(["ss", "-Hltn"])
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.lab
def test_script_that_calls_torch_directly_listens_on_loopback_only(tmp_path):
    (tmp_path / "plain.py").write_text(PLAIN_TORCH)
    assert listening_addresses(tmp_path, *LAUNCH[1:], "plain.py") == {"127.0.0.1"}
