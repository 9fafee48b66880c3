"""Crashes, signals, errors and changed settings. Each happens at once, so choose its moment with `at_call`."""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.torch_version import TorchVersion

from tests.support.injection import current_rank, inject
from tests.support.launcher import wait_until

CRASH = inject(os._exit, 137)  # The worker ends without a message or any cleanup.


def send_signal(number: signal.Signals) -> None:
    """Send a signal to this worker."""
    os.kill(os.getpid(), number)


def raise_error(error: BaseException) -> None:
    raise error


def create_file(path: Path | str) -> None:
    """Create an empty file. The ranks share their working directory, so that can release `wait_for_file`."""
    Path(path).touch()


def wait_for_file(path: Path | str) -> None:
    wait_until(Path(path).exists)


def set_attribute(owner: object, name: str, value: object) -> None:
    """Change an attribute, which must exist."""
    assert hasattr(owner, name), f"{owner} has no attribute {name}"
    setattr(owner, name, value)


def set_variables(**variables: str) -> None:
    os.environ.update(variables)


def set_arguments(*arguments: str) -> None:
    """Replace the command line that the launcher gives to the script."""
    sys.argv[1:] = arguments


def append_arguments(*arguments: str) -> None:
    sys.argv += arguments


def host_own_store(port: int) -> None:
    """Let rank 0 host the rendezvous store at this port, as without torchrun."""
    set_variables(TORCHELASTIC_USE_AGENT_STORE="False", MASTER_PORT=str(port))


def pretend_one_gpu() -> None:
    """Make torch report a GPU, which nothing can use."""
    torch.cuda.is_available = lambda: True
    torch.cuda.device_count = lambda: 1
    torch.cuda.get_arch_list = list


def pretend_torch_build(build: str) -> None:
    """Change the part of torch's version after the plus sign."""
    release, _, _ = torch.__version__.partition("+")
    torch.__version__ = TorchVersion(f"{release}+{build}")


def record_pid(directory: Path) -> None:
    """Tell `recorded_pids` this worker's process id, so that the test can send it signals."""
    os.symlink(str(os.getpid()), directory / f"pid{current_rank()}")  # Unlike a file, it is never half there.


def recorded_pids(directory: Path) -> dict[int, int]:
    """Return the process ids of the workers that have called `record_pid` so far, by rank."""
    return {int(link.name.removeprefix("pid")): int(link.readlink().name) for link in directory.glob("pid*")}
