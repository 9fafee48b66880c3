"""train.py in a notebook, as `%run train.py` starts it. This file is also the notebook."""

import builtins
import os
import runpy
import signal
import sys
import threading
import time
from pathlib import Path

import pytest

from tests.support.launcher import TRAIN_PY


def run_cell(code, *overrides):
    """Run train.py, which must end with this code."""
    sys.argv = [str(TRAIN_PY), *arguments, *overrides]
    with pytest.raises(SystemExit) as end:
        runpy.run_path(sys.argv[0], run_name="__main__")
    assert end.value.code == code


def press_stop():
    """Interrupt the notebook, but not its child process, once training has started."""
    while not Path("log/a/metrics.jsonl").exists():
        time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGINT)


def test_notebook_survives_every_way_that_a_run_can_end(launcher):
    run = launcher.run(train_py=Path(__file__), timeout_s=120, code=0)
    assert sum("Resumed from" in line for line in run.log) == 1
    assert run.metrics[-1]["step"] >= 5


if __name__ == "__main__":
    arguments = [*sys.argv[1:], "log.run_name=a"]
    setattr(builtins, "__IPYTHON__", True)  # noqa: B010
    run_cell(2, "train.n_stepz=5")
    threading.Thread(target=press_stop).start()
    run_cell(130, "train.n_steps=1000000")
    run_cell(0, "train.n_steps=3", "log.eval_interval=1000")
