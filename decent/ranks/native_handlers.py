"""Keeping Python's signal handlers although native libraries install their own.

LLVM, inside Triton, takes SIGUSR1 and discards it. UCX takes SIGHUP. Python notices neither: signal.getsignal() still
returns the handler that it has installed last.
"""

import ctypes
import signal
import threading
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from importlib import import_module

_SIGACTION_BYTES = 512  # more than a struct sigaction takes on any platform


def reinstall_handlers(numbers: Iterable[int]) -> None:
    """Install Python's handlers of these signals again. Only the main thread can, so others do nothing."""
    if threading.current_thread() is threading.main_thread():
        for number in numbers:
            signal.signal(number, signal.getsignal(number))


def disarm_triton() -> None:
    """Keep Triton from taking signals when it compiles a kernel.

    LLVM installs its handlers only once per process, in the first compiler pass. So run an empty pass, and undo that.
    """
    # Triton may be missing, or may have changed this private interface. A repeated signal arrives even then.
    with _restoring_handlers(), suppress(Exception):
        triton = import_module("triton._C.libtriton")
        context = triton.ir.context()
        triton.ir.load_dialects(context)
        empty_module = triton.ir.builder(context).create_module()

        passes = triton.ir.pass_manager(context)
        triton.passes.common.add_cse(passes)
        passes.run(empty_module, "empty")


@contextmanager
def _restoring_handlers() -> Generator[None]:
    """Restore the handlers of all signals after the block, including native ones such as faulthandler's."""
    sigaction = ctypes.CDLL(None).sigaction
    saved = {number: ctypes.create_string_buffer(_SIGACTION_BYTES) for number in signal.valid_signals()}
    for number, action in saved.items():
        sigaction(number, None, action)

    try:
        yield
    finally:
        for number, action in saved.items():
            sigaction(number, action, None)
