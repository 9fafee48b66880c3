"""Small, sound programs with child processes. Each asserts what plain Python does.

    python tests/support/child_programs.py START_METHOD PROGRAM...

They run beside a StopRequest, as in a run. Only the main process imports torch, so that children start quickly.
"""

import faulthandler
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import termios
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP, signal.SIGINT)

# All but the first hold the interpreter's lock.
LONG_CALLS = {
    "sleep": partial(time.sleep, 1000),
    "power": partial(pow, 9, 9**12),
    "regular expression": partial(re.match, "(a+)+b", "a" * 99),
    "sum": partial(sum, range(10**18)),
}


def work(is_ready, call, handler):
    if handler:
        signal.signal(signal.SIGTERM, handler)
    try:
        is_ready.send(True)
        call()
    except KeyboardInterrupt:
        sys.exit(8)


def start(call=LONG_CALLS["sleep"], *, handler=None, daemon=True):
    """Return a child that has begun a call."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    process = multiprocessing.Process(target=work, args=(writer, call, handler), daemon=daemon)
    process.start()
    reader.recv()

    # Python runs its handler only after a sleep if the signal arrives just before that begins.
    while call is LONG_CALLS["sleep"] and not is_asleep(process.pid):
        time.sleep(0.001)
    return process


def is_asleep(pid):
    return "State:\tS" in Path(f"/proc/{pid}/status").read_text()


def assert_ends(process, exit_code):
    process.join()
    assert process.exitcode == exit_code


def terminate(call=LONG_CALLS["sleep"]):
    process = start(call)
    time.sleep(0.05)
    process.terminate()
    assert_ends(process, -signal.SIGTERM)


def terminate_at_once():
    for _ in range(5):
        process = multiprocessing.Process(target=time.sleep, args=[1000])
        process.start()
        process.terminate()
        assert_ends(process, -signal.SIGTERM)


def clean_up(*_):
    time.sleep(0.1)
    sys.exit(7)


def terminate_with_cleanup(process=None):
    process = process or start(handler=clean_up)
    process.terminate()
    assert_ends(process, 7)


def interrupt():
    process = start()
    process.interrupt()
    assert_ends(process, 8)


def send(number):
    process = start()
    os.kill(process.pid, number)
    assert_ends(process, -number)


def leave_busy_pool():
    with multiprocessing.Pool(1) as pool, suppress(multiprocessing.TimeoutError):
        pool.apply(os.getpid)
        pool.apply_async(LONG_CALLS["power"]).get(timeout=0.1)


def in_child(program):
    with ProcessPoolExecutor(1) as executor:
        executor.submit(program).result()


def run_timeout():
    assert subprocess.call(["timeout", "0.1", "sleep", "1000"]) == 124


def terminate_program():
    with subprocess.Popen(["sleep", "1000"]) as program:
        program.terminate()
    assert program.returncode == -signal.SIGTERM


def kill_in_shell():
    assert subprocess.call(["sh", "-c", "kill $$; sleep 1000"]) == -signal.SIGTERM


def use_manager():
    with multiprocessing.Manager() as manager:
        values = manager.list()
        assert_ends(start(partial(values.append, 3)), 0)
        assert list(values) == [3]


class Subclass(multiprocessing.Process):
    def run(self):
        sys.exit(5)


def use_subclass():
    process = Subclass()
    process.start()
    assert_ends(process, 5)


def replace_pool_workers():
    with multiprocessing.Pool(2, maxtasksperchild=1) as pool:
        assert pool.map(abs, range(-4, 0), chunksize=1) == [4, 3, 2, 1]


def set_up_terminal():
    """ffmpeg does this, for example."""
    termios.tcsetattr(0, termios.TCSANOW, termios.tcgetattr(0))


def signal_own_group():
    """Unlike in plain Python, the pool's process survives."""
    with multiprocessing.Pool(1) as pool:
        pid = pool.apply(os.getpid)
        for number in STOP_SIGNALS:
            os.killpg(0, number)
        assert pool.apply(os.getpid) == pid
        assert_ends(start(int), 0)


def start_program_and_compute(is_ready):
    subprocess.Popen(["sleep", "1000"])
    is_ready.set()
    LONG_CALLS["power"]()


def die_beside_busy_children():
    is_ready = multiprocessing.Event()
    start(partial(start_program_and_compute, is_ready))
    is_ready.wait()
    start(LONG_CALLS["sum"])
    time.sleep(0.05)
    multiprocessing.Process(target=LONG_CALLS["sum"]).start()  # This one may not have begun.
    os.kill(os.getpid(), signal.SIGKILL)


PROGRAMS = {
    **{f"terminate() during {name}": partial(terminate, call) for name, call in LONG_CALLS.items()},
    "terminate() right after start()": terminate_at_once,
    "terminate() with a cleanup": terminate_with_cleanup,
    "interrupt()": interrupt,
    **{f"os.kill() with {number.name}": partial(send, number) for number in STOP_SIGNALS[:3]},
    "leaving a busy pool": leave_busy_pool,
    "timeout in a child": partial(in_child, run_timeout),
    "Popen.terminate() in a child": partial(in_child, terminate_program),
    "a shell's kill in a child": partial(in_child, kill_in_shell),
    "terminate() in a child": partial(in_child, terminate),
    "setpgrp() in a child": partial(in_child, os.setpgrp),
    "the terminal in a child": partial(in_child, set_up_terminal),
    "a manager": use_manager,
    "a subclass": use_subclass,
    "a pool that replaces its workers": replace_pool_workers,
    "signals to the worker's group": signal_own_group,
    "a daemon at exit": start,
}
DEATH = "death"


def main(method, *names):
    from decent import StopRequest, World

    multiprocessing.set_start_method(method)
    early_child = start(handler=clean_up)

    world = World.from_env()
    with world.connected() as liveness:
        stop = StopRequest(world, liveness)
        terminate_with_cleanup(early_child)

        for name in names:
            faulthandler.dump_traceback_later(60, exit=True)
            (PROGRAMS | {DEATH: die_beside_busy_children})[name]()
            print(name, flush=True)
        stop.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
