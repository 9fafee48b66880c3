"""The first file that a worker of `decent join` runs, through decent/files/snapshot.py:

    start.py "ARGUMENTS OF spare.py" train.py ARGUMENTS...    # The first is empty for a worker that is no spare.

It imports no package of the project ahead of the script, whose imports may be what fails.
"""

import runpy
import sys
from contextlib import suppress
from pathlib import Path

from decent.files.snapshot import enter_directory_of, find_copy, run_script  # That module is running already.
lazy from decent.errors import first_line
lazy from decent.join.attempt import Attempt, Ending, Outcome
lazy from decent.ranks.launch import Launcher


def main() -> None:
    _, spare_arguments, script, *arguments = sys.argv
    enter_directory_of(script)

    if spare_arguments:
        sys.argv = [find_copy(Path(__file__).with_name("spare.py")), *spare_arguments.split()]
        runpy.run_path(sys.argv[0], run_name="__main__")

    try:
        run_script(script, arguments)
    except Exception as error:
        with suppress(Exception):  # The error may be that the project cannot be imported.
            _report_uncaught(error, script)
        raise


def _report_uncaught(error: Exception, script: str) -> None:
    """Tell the launcher of an error that the script could not report itself, such as one in its imports."""
    attempt = Attempt.of(Launcher.from_env())
    if attempt.outcome is None:
        message = f"{Path(script).name} raised {type(error).__name__}: {first_line(error)}"
        attempt.end(Outcome(Ending.OWN_ERROR, message))


if __name__ == "__main__":
    main()
