"""The version of another checkout than the running one."""

from pathlib import Path

from decent.files.checkout import read_checkout
from decent.run.code_version import Version, describe_checkout


def find_version(root: Path) -> Version:
    """Return the version of the program in `root`."""
    return describe_checkout(root, read_checkout(root))
