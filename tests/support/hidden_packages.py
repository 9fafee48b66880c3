"""Commands in a forked worker that lacks some packages. Unlike a test's module, this one imports none of them."""

import sys
from collections.abc import Collection

from decent.__main__ import main


def run_command_without(packages: Collection[str], arguments: list[str]) -> None:
    """Run `decent` with these arguments, and exit. Any further import from these packages fails."""
    imported = [name for name in sys.modules if name.partition(".")[0] in packages]
    sys.modules.update(dict.fromkeys([*packages, *imported]))

    sys.argv = ["decent", *arguments]
    sys.exit(main())
