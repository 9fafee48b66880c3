"""The commands under %run, in a real Jupyter kernel."""

import json
import os
import shlex
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from decent.__main__ import COMMANDS
from tests.support.launcher import ROOT, wait_until

pytest.importorskip("ipykernel")

from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager

pytestmark = pytest.mark.slow

SAVED = "log/a/checkpoint/step-*"


class Notebook:
    def __init__(self, launcher):
        self.place = launcher.place()
        self.training = shlex.join([str(launcher.config), f"data_dir={launcher.corpus}", "log.run_name=a"])

        # Without kernel directories, Jupyter starts the kernel with this Python.
        self.kernel = KernelManager(kernel_spec_manager=KernelSpecManager(kernel_dirs=[]))
        python_path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
        self.kernel.start_kernel(cwd=self.place, env=launcher.environment(self.place, {"PYTHONPATH": python_path}))
        self.client = self.kernel.blocking_client()
        self.client.start_channels()
        self.client.wait_for_ready(timeout=60)

    def run(self, cell, *, on_output=lambda _: None):
        """Return what a cell shows, with an exception as a last line such as "SystemExit: 2"."""
        shown = []

        def show(message):
            content = message["content"]
            if message["msg_type"] == "stream" and "To exit: use" not in content["text"]:
                shown.append(content["text"])
                on_output("".join(shown))
            elif message["msg_type"] == "error":
                shown.append(f"{content['ename']}: {content['evalue']}")

        self.client.execute_interactive(cell, output_hook=show, stop_on_error=False, timeout=120)
        return "".join(shown)

    def close(self):
        self.client.stop_channels()
        self.kernel.shutdown_kernel(now=True)


@pytest.fixture
def notebook(launcher):
    notebook = Notebook(launcher)
    yield notebook
    notebook.close()


def test_every_command_shows_its_help_and_leaves_the_kernel_alive(notebook):
    for command in (name for commands in COMMANDS.values() for name in commands):
        output = notebook.run(f"%run -m decent {command} --help")
        assert len(output.splitlines()) > 2, output
        assert "Error" not in output.splitlines()[-1], output
    assert notebook.run("print(1 + 1)") == "2\n"


def test_text_becomes_an_exported_model(notebook):
    (notebook.place / "a.txt").write_text("".join(f"The ferry leaves at {hour}.\n" for hour in range(2000)))
    assert "SHA-256" in notebook.run(f"%run {ROOT}/data/openwebtext/prepare.py --input a.txt --out mine")

    options = "data_dir=mine model.vocab_size=50257 train.n_steps=3"
    assert "Step 3, Val loss" in notebook.run(f"%run {ROOT}/train.py {notebook.training} {options}")
    assert notebook.run(f"%run {ROOT}/scripts/sample.py log/a --prompt Fähre --tokens 3").startswith("Fähre")
    assert "perplexity" in notebook.run("%run -m decent evaluate log/a mine/val.bin")

    notebook.run(f"%run {ROOT}/scripts/export_hf.py log/a exported")
    assert json.loads((notebook.place / "exported/config.json").read_text())["n_layer"] == 1
    assert notebook.run(f"%run {ROOT}/scripts/sample.py log/missing").endswith("SystemExit: 2")


@pytest.mark.parametrize("script", ["train.py", "scripts/launch.py --nproc_per_node=2"])
def test_stop_button_saves_the_run(notebook, script):
    presses = []

    def press_stop(output):
        if "Val loss" in output and not presses:
            presses.append(notebook.kernel.interrupt_kernel())

    endless = f"{notebook.training} train.n_steps=1000000 log.checkpoint_interval=1000000"
    assert notebook.run(f"%run {ROOT}/{script} {endless}", on_output=press_stop).endswith("SystemExit: 130")
    assert list(notebook.place.glob(SAVED))
    assert notebook.run("print(1 + 1)") == "2\n"


@pytest.mark.linux
def test_run_saves_and_ends_when_the_kernel_dies(notebook):
    endless = f"{notebook.training} train.n_steps=1000000 log.checkpoint_interval=1000000"
    notebook.client.execute(f"%run -m decent train {endless}")
    wait_until((notebook.place / "log/a/metrics.jsonl").exists)

    os.kill(notebook.kernel.provisioner.pid, signal.SIGKILL)
    wait_until(lambda: list(notebook.place.glob(SAVED)))
    wait_until(lambda: not has_processes_in(notebook.place))


def has_processes_in(directory):
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with suppress(OSError):
            if link.readlink() == directory:
                return True
    return False
