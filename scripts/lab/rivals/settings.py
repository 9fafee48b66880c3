"""The options with which a benchmark selects and tunes a rival, such as `--rival=torchft --delay=3`."""

import argparse
import sys
from typing import NamedTuple

from scripts.lab.network import is_on_lab_node

RIVALS = ("torchft", "hivemind")
NO_AVERAGING = "none"  # in place of a rival: workers that never communicate, to compare the rivals' averaging with


class Settings(NamedTuple):
    """The defaults did best in the race, except for group_size: pauses.py waits for rounds of all members."""

    rival: str = ""
    timeout_s: float = 10.0  # after which a silent peer counts as lost; our own runs in pauses.py have the same

    # torchft
    fragments: int = 3
    interval: int = 4  # steps from one fragment's outer step to that of the next
    delay: int = 3  # steps for which a fragment is in flight
    local_share: float = 0.0  # weight of a worker's own parameters when it merges the global ones
    outer_lr: float = 1.3
    outer_momentum: float = 0.0

    # hivemind
    bits: int = 8  # or 16
    group_size: int = 4
    matchmaking_s: float = 2.0  # how long a group that is not full waits for more peers


def take_settings(*, needs_rival: bool = False) -> Settings:
    """Return the settings on the command line, and leave the other arguments to train.py.

    Exits with code 2 if they name a rival outside the emulated network, where its ports would be open to others.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    choices = {"rival": (*RIVALS, NO_AVERAGING), "bits": (8, 16)}
    for name, default in Settings()._asdict().items():
        option = f"--{name.replace('_', '-')}"
        is_required = needs_rival and name == "rival"
        parser.add_argument(
            option, type=type(default), default=default, choices=choices.get(name), required=is_required
        )

    args, other_arguments = parser.parse_known_args()
    if args.rival and not is_on_lab_node():
        parser.exit(2, f"--rival={args.rival} runs only inside the emulated network: use scripts/rivals.sh\n")

    sys.argv[1:] = other_arguments
    return Settings(**vars(args))
