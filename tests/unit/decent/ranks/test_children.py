"""decent/ranks/children.py, in a small program. tests/training/test_children.py has real runs."""

import multiprocessing
import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended

PROGRAM = """
import multiprocessing, os, signal, sys, time
from concurrent.futures import ProcessPoolExecutor


def sleep(is_ready, exit_code=None):
    if exit_code:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(exit_code))
    try:
        is_ready.set()
        time.sleep(1000)
    except KeyboardInterrupt:
        sys.exit(8)


def start(*arguments):
    is_ready = multiprocessing.Event()
    process = multiprocessing.Process(target=sleep, args=(is_ready, *arguments), daemon=True)
    process.start()
    is_ready.wait()
    return process


def end(process, method):
    getattr(process, method)()
    process.join()
    return process.exitcode


def end_own_child():
    return end(start(), "terminate")


if __name__ == "__main__":
    from decent import StopRequest, World

    world = World.from_env()
    with world.connected() as liveness:
        stop = StopRequest(world, liveness)
        multiprocessing.set_start_method(sys.argv[1])

        with multiprocessing.Pool(1) as pool:
            pid = pool.apply(os.getpid)
            for number in StopRequest.SIGNALS:
                os.killpg(0, number)
            print(pool.apply(os.getpid) == pid)
            pool.apply_async(time.sleep, [1000])

        print(end(start(), "terminate"), end(start(7), "terminate"), end(start(), "interrupt"))
        with ProcessPoolExecutor(1) as executor:
            print(executor.submit(end_own_child).result())
        start()  # Python ends this one at exit.
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("method", multiprocessing.get_all_start_methods())
def test_children_outlive_signals_to_their_group_and_their_parent_can_still_end_them(tmp_path, method):
    (script := tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", script, method]  # for a fork with threads
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}

    with subprocess.Popen(command, env=env, text=True, start_new_session=True, **pipes) as program:
        try:
            stdout, stderr = program.communicate()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)

    assert (program.returncode, stderr) == (0, "")
    assert stdout.split() == ["True", "-15", "7", "8", "-15"]
