"""A process that imports a script, to see whether that sets environment variables. workers.py starts it.

Its argument is the script. It exits with 0 if neither the script nor any module that it imports has set one.
"""

import gc
import os
import sys
from importlib import import_module
from pathlib import Path


def main() -> None:
    script = Path(sys.argv.pop())
    own_directory = os.path.dirname(__file__)  # Its files would hide modules of the same names.
    sys.path[:] = [str(script.parent), *(entry for entry in sys.path if entry != own_directory)]

    gc.disable()  # Imports create many objects and little garbage.
    import_module("torch")  # The script begins with it, and its own variables are the same in a spare.
    sys.addaudithook(_exit_at_a_variable)
    import_module(script.stem)


def _exit_at_a_variable(event: str, _arguments: object) -> None:
    if event in ("os.putenv", "os.unsetenv"):  # Every change of os.environ ends up in one of these.
        os._exit(1)


if __name__ == "__main__":
    try:
        main()
    except BaseException:  # The script may set one later on. Its error is for the workers to report.
        os._exit(1)
    os._exit(0)  # The script may have started threads.
