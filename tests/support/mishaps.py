"""Mishaps of one machine of `decent join`. Each strikes while a file of its name is in the working directory.

Every Python process of the machine runs this file at its start. See Machine.allow_mishaps().
"""

import os
import signal
import sys

MODULE_OF_THE_COMMAND = "scripts.common.join_newcomer"  # `decent join` imports it after torch, and no worker does.


def before_import(module_name, function):
    """Call a function before a module is first imported. An audit hook would slow the whole process by a tenth."""
    pending = {module_name}

    class Watcher:
        def find_spec(self, name, path, target=None):
            if name in pending:
                pending.clear()
                function()

    sys.meta_path.insert(0, Watcher())


def when_worker_starts(function):
    """Call a function when this process becomes a worker. A spare does when it gets its rank, and a command never."""

    def putenv(name, value, original=os.putenv):
        if name == b"RANK":
            function()
        original(name, value)

    is_spare = "LOCAL_RANK" in os.environ and "RANK" not in os.environ
    if is_spare:
        os.putenv = putenv
    elif "DECENT_JOIN_NOTES" in os.environ:
        function()


def break_imports():
    """Make the workers fail in train.py's imports, as after the removal of a package."""
    if os.path.exists("broken_import"):
        sys.modules["model"] = None


def vanish_in_the_rendezvous():
    """Kill the command after it has got a place in a round, and before its workers have ranks."""
    from torch.distributed.elastic.agent.server.api import SimpleElasticAgent

    def assign_ranks(*args, original=SimpleElasticAgent._assign_worker_ranks):
        if os.path.exists("power_failure"):
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*args)

    SimpleElasticAgent._assign_worker_ranks = assign_ranks


def press_ctrl_c_during_a_write(event, arguments):
    """Interrupt the command once, while it writes join.json. It trains on after an error there."""
    if event == "open" and ".join.json." in str(arguments[0]) and os.path.exists("ctrl_c"):
        os.remove("ctrl_c")
        signal.raise_signal(signal.SIGINT)


if __name__ == "__main__":
    when_worker_starts(break_imports)
    before_import("torch.distributed.elastic.agent.server.local_elastic_agent", vanish_in_the_rendezvous)
    before_import(MODULE_OF_THE_COMMAND, lambda: sys.addaudithook(press_ctrl_c_during_a_write))
