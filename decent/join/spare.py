"""A process that imports libraries ahead of time, and waits for its rank. start.py runs this before the script.

    agent   starts it . . . . . . . . . . . . . . . | sends RANK and the like | watches it like any other worker
    spare   imports | closes its direction | waits  |                         | runs the script from its first line

Its arguments are the descriptor of that channel, and the modules to import. workers.py is the agent's side.
"""

import atexit
import gc
import json
import os
import socket
import sys
import threading
from contextlib import suppress


def main() -> None:
    _, descriptor, *libraries = sys.argv
    channel = socket.socket(fileno=int(descriptor))
    watcher = threading.Thread(target=_wait_for_agent, args=[channel], name="spare", daemon=True)
    watcher.start()

    _import_all(libraries)

    with channel, channel.makefile("rb") as lines:
        with suppress(OSError):  # An agent that could not wait has closed its end already.
            channel.shutdown(socket.SHUT_WR)
        watcher.join()
        os.environ.update(json.loads(lines.readline()))


def _import_all(libraries: list[str]) -> None:
    gc.disable()  # Imports create many objects and little garbage.
    with suppress(Exception):  # The worker gets the same error and reports it, or a private name of torch is gone.
        for name in libraries:
            __import__(name)
        if codecache := sys.modules.get("torch._inductor.codecache"):
            codecache.torch_key()  # This hashes torch's sources.
    gc.freeze()
    atexit.register(gc.unfreeze)  # Otherwise Triton reports its frozen objects as leaks.
    gc.enable()


def _wait_for_agent(channel: socket.socket) -> None:
    """Return when the agent's message has come. If the agent goes away instead, exit, even during the imports."""
    if not channel.recv(1, socket.MSG_PEEK):
        os._exit(0)


if __name__ == "__main__":
    main()
