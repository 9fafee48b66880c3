"""train.py's workers save and exit when their launcher is killed, and only then."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from decent.ranks.connecting.launcher_watch import CHECK_INTERVAL_S
from scripts.lab.network import build_lab
from tests.support.checkpoints import run_in, steps_saved
from tests.support.launcher import ROOT, wait_until

pytestmark = [pytest.mark.linux, pytest.mark.timeout(300)]

ENDLESS = ("train.n_steps=1000000", "log.eval_interval=1000000", "log.interval=10")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
WRAPPER = ["--no-python", "bash", "-c", '"$@"; exit', "wrapper", sys.executable]  # It stays between the two.
LAUNCHERS = {  # The command, and its number of workers.
    "launch": ([sys.executable, str(ROOT / "scripts/launch.py"), "--nproc_per_node=2"], 2),
    "torchrun with a wrapper": ([*TORCHRUN, *WRAPPER], 1),
}

# Neither of these is a launcher. A job script may set torchrun's variable by hand, and may have imported torch.
SUBMIT = "import subprocess, sys, torch; subprocess.run(['env', 'TORCHELASTIC_RUN_ID=1', *sys.argv[1:]])"
PARENTS = {
    "shell": ["bash", "-c", '"$@" & wait', "shell", sys.executable],
    "script that sets the run id": [sys.executable, "-c", SUBMIT, sys.executable],
}


def find_processes(directory):
    """Return the ids of the processes that work in this directory."""
    pids = []
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with suppress(OSError):
            if link.readlink() == directory:
                pids.append(int(link.parent.name))
    return pids


@contextmanager
def start_endless_run(launcher, directory, command):
    """Yield the command's process, and kill whatever is left of the run afterward."""
    arguments = launcher.arguments(None, (*ENDLESS, f"log_dir={directory}", "log.run_name=run"))
    process = subprocess.Popen([*command, *arguments], cwd=directory, env=launcher.environment(directory, None))
    try:
        yield process
    finally:
        for pid in find_processes(directory):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()


def read_log(directory):
    path = directory / "run/train.log"
    return path.read_text() if path.exists() else ""


def wait_for_progress_or_stop(directory, *, n_lines):
    """Wait until the log has this many more progress lines, or says that the launcher has died."""
    n_expected = read_log(directory).count("Trained to step") + n_lines

    def has_trained_or_stopped():
        log = read_log(directory)
        return log.count("Trained to step") >= n_expected or "has died" in log

    wait_until(has_trained_or_stopped, 120)


def wait_for_check_of_launcher(directory):
    """Wait until a worker has looked for its launcher again, and has had enough steps to act on the result."""
    wait_for_progress_or_stop(directory, n_lines=1)
    time.sleep(2 * CHECK_INTERVAL_S)
    wait_for_progress_or_stop(directory, n_lines=5)


@pytest.mark.parametrize(("command", "n_workers"), LAUNCHERS.values(), ids=LAUNCHERS)
def test_workers_of_a_killed_launcher_say_so_and_leave_a_checkpoint(launcher, tmp_path, command, n_workers):
    with start_endless_run(launcher, tmp_path, command) as process:
        wait_until(lambda: "Trained to step" in read_log(tmp_path), 120)
        process.kill()
        wait_until(lambda: not find_processes(tmp_path))

    assert "launcher" in next(line for line in read_log(tmp_path).splitlines() if "has died" in line)
    step = steps_saved(tmp_path)[-1]
    resumed = run_in(tmp_path, launcher, f"train.n_steps={step + 2}", n=n_workers, code=0)
    assert f"step-{step:09d}" in resumed.stderr[0]


@pytest.mark.lab
def test_worker_whose_launcher_dies_before_it_has_imported_torch_stops_too(launcher, tmp_path):
    kill_launcher = ["bash", "-c", 'kill -KILL $PPID; "$@"; exit', "wrapper", sys.executable]

    with build_lab(["unlimited"]) as lab:  # It has an init process, whatever adopts orphans on this machine.
        command = lab.command(*TORCHRUN, "--no-python", *kill_launcher, node="node0", cwd=tmp_path)
        with start_endless_run(launcher, tmp_path, command):
            wait_until(lambda: "has died" in read_log(tmp_path), 120)
            wait_until(lambda: not find_processes(tmp_path))
    assert steps_saved(tmp_path)


@pytest.mark.lab
def test_run_goes_on_if_proc_shows_another_pid_namespace(launcher, tmp_path):
    with start_endless_run(launcher, tmp_path, ["unshare", "--pid", "--fork", "--kill-child", *TORCHRUN]):
        wait_for_check_of_launcher(tmp_path)
    assert "has died" not in read_log(tmp_path)


@pytest.mark.lab
def test_detached_run_with_a_run_id_set_by_hand_goes_on(launcher, tmp_path):
    detach = ["env", "TORCHELASTIC_RUN_ID=1", "setsid", "--fork", sys.executable]

    with build_lab(["unlimited"]) as lab:
        with start_endless_run(launcher, tmp_path, lab.command(*detach, node="node0", cwd=tmp_path)):
            wait_for_check_of_launcher(tmp_path)
    assert "has died" not in read_log(tmp_path)


@pytest.mark.parametrize("name", [pytest.param("shell", marks=pytest.mark.slow), "script that sets the run id"])
def test_plain_python_trains_on_after_its_parent_has_exited(launcher, tmp_path, name):
    with start_endless_run(launcher, tmp_path, PARENTS[name]) as process:
        wait_until(lambda: "Trained to step" in read_log(tmp_path), 120)
        process.kill()
        process.wait()
        wait_for_check_of_launcher(tmp_path)

    assert "has died" not in read_log(tmp_path)
    assert "Stopping" not in read_log(tmp_path)
