"""One training job: startup, the run directory, logging and checkpoints. Start reading with start.py."""

from typing import TYPE_CHECKING, Any

# The installed package has no top-level config.py. The type is only for annotations, and train.py passes the values.
if TYPE_CHECKING:
    from config import Config as Config
else:
    Config = Any
