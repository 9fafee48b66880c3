"""Stand-ins for what a cluster puts in front of torchrun."""

from pathlib import Path


def wrap_like_a_container(torchrun: str, directory: Path) -> str:
    """Return a program that starts torchrun two processes below itself, where USR1 is no longer ignored.

    Apptainer too resets the signals of the program that it starts.
    """
    wrapper = directory / "wrapped-torchrun"
    wrapper.write_text(f"""#!/usr/bin/env bash
env --default-signal=USR1 bash -c '"$@"; exit $?' container "{torchrun}" "$@"
exit $?
""")
    wrapper.chmod(0o755)
    return str(wrapper)
