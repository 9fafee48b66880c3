"""What the loop tells start_run(), whose block it runs in, and which ends the process."""

from typing import Protocol

from decent.run import Config
from decent.run.hardware import memory


class StartedLoop(Protocol):
    """loop.Loop."""

    @property
    def micro_batch_size(self) -> int: ...

    def log_failure(self) -> None: ...


class LoopReport:
    """How far a job's loop has come. It exists before the loop, because a job can fail at any stage.

    Attributes:
        loop: is None until training has begun.
        exit_code: that of a run whose program has left the loop without taking it from finish(), and otherwise 0.
        ends_by_ctrl_c: whether the process should end with SIGINT itself, now that everything is saved.
    """

    def __init__(self, cfg: Config) -> None:
        self.loop: StartedLoop | None = None
        self.exit_code = 0
        self.ends_by_ctrl_c = False
        self._cfg = cfg

    def advise_on_gpu_memory(self) -> str:
        """Return what would help this rank if it is out of GPU memory."""
        micro_batch_size = self.loop.micro_batch_size if self.loop else self._cfg.train.micro_batch_size
        return memory.advise_savings(self._cfg, micro_batch_size)
