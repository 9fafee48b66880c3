"""Runs `decent join` as a user would, each machine in its own working directory."""

import re
import shlex
import subprocess
import sys
import time
from contextlib import contextmanager

from tests.support.faults.startup import pace_steps
from tests.support.injection import inject, inject_at_startup, require_strikes
from tests.support.keys import KEY, key_file
from tests.support.launcher import ROOT, free_port

JOIN = shlex.join([sys.executable, str(ROOT / "scripts/join.py")])
ENDLESS = "train.n_steps=1000000 log.eval_interval=1000000 log.interval=1 log.run_name=ours"
STEP_S = 0.2


class Machine:
    """One machine's terminal and disk.

    Args:
        enter: returns the command line that runs a command on this machine. By default, that is this one.
        step_s: is added to every training step.
        key: is in its user's home directory from the start.
    """

    def __init__(self, launcher, directory, enter=lambda *command: list(command), step_s=STEP_S, key=KEY):
        self.directory = directory
        self.enter = enter
        self.process = None

        directory.mkdir()
        (directory / "output").touch()
        if key:
            key_file(directory).write_text(key)

        pace = inject(pace_steps, directory, step_s=step_s)
        self.env = launcher.environment(directory, inject_at_startup(directory, pace))

    def call_at_startup(self, injection):
        """Make all Python processes that start here from now on call functions of faults/startup.py."""
        inject_at_startup(self.directory, injection)

    def start(self, command):
        """Start a shell command, whose process id in its own namespace goes to the file `pid`.

        It gets a session of its own, as each of its workers does. Linux may share the cores equally between sessions,
        and the workers of all machines would then starve the commands.
        """
        line = self.enter("sh", "-c", f"echo $$ >pid && exec {command}")
        with open(self.directory / "output", "a") as output:
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, "start_new_session": True}
            self.process = subprocess.Popen(line, cwd=self.directory, env=self.env, **options)

    def send(self, signal_name):
        pid = (self.directory / "pid").read_text().strip()
        subprocess.run(self.enter("sh", "-c", f"kill -{signal_name} {pid}"), cwd=self.directory, check=True)

    def power_off(self):
        """Kill the command and its workers."""
        pid = (self.directory / "pid").read_text().strip()
        kill = f"kill -KILL {pid} $(ps -o pid= --ppid {pid})"
        subprocess.run(self.enter("sh", "-c", kill), cwd=self.directory, check=True)
        self.exit_code()

    def exit_code(self, timeout_s=600):
        return self.process.wait(timeout_s)

    def refusal(self, command):
        """Run a command that must be refused, and return its last line."""
        self.start(command)
        assert self.exit_code() == 2, self.output
        assert "Traceback" not in self.output
        return self.output.splitlines()[-1]

    @property
    def children(self):
        """The process ids of the command's workers, and then of its spares. It must not be in a namespace."""
        pids = subprocess.getoutput(f"ps -o pid= --sort=start_time --ppid {self.process.pid}")
        return [int(pid) for pid in pids.split()]

    @property
    def output(self):
        return (self.directory / "output").read_text()

    @property
    def printed_key(self):
        """The key in the command that this machine has last printed for others."""
        return re.findall(r"DECENT_KEY=(\w+)", self.output)[-1]

    @property
    def steps(self):
        """The steps that this machine has shown, in order."""
        return [int(step) for step in re.findall(r"Trained to step (\d+)", self.output)]

    @property
    def starts(self):
        """The number of workers in each start."""
        return [int(n) for n in re.findall(r"Backend: .*; (\d+) workers? on", self.output)]

    def wait_for(self, condition, timeout_s=400):
        """Wait until the condition is true. Fail if the command ends first, or after the timeout."""
        deadline_s = time.monotonic() + timeout_s
        while self.process.poll() is None and time.monotonic() < deadline_s:
            if condition():
                return  # It may be true only for a moment.
            time.sleep(0.2)
        assert condition(), self.output[-2000:]

    def wait_for_training(self, n_workers, *, n_steps=2, after_start=0):
        """Wait until a start with this many workers, later than the first `after_start`, has made some steps."""

        def is_training():
            since_last_start = self.output.rpartition("Backend: ")[2]
            return self.starts[after_start:][-1:] == [n_workers] and since_last_start.count("Trained to") >= n_steps

        self.wait_for(is_training)


@contextmanager
def stopping(*machines):
    """After the block, stop the machines that still run, print their output, and check that their faults struck."""
    try:
        yield machines
    finally:
        running = [machine for machine in machines if machine.process and machine.process.poll() is None]
        for machine in running:
            machine.send("TERM")
        for machine in running:
            machine.exit_code()
        for machine in machines:
            lines = [line for line in machine.output.splitlines() if "Trained to" not in line]
            print(f"\n--- {machine.directory.name}", *lines, sep="\n")

    for machine in machines:
        require_strikes(machine.directory)


class Commands:
    """The commands of one run on the loopback interface."""

    def __init__(self, launcher):
        address = f"127.0.0.1 --port {free_port()}"
        self.bare = f"{JOIN} {address}"
        self.follow = f"{self.bare} data_dir={launcher.corpus}"
        self.lead = f"{self.bare} {launcher.config} data_dir={launcher.corpus} {ENDLESS}"
