"""Logging the size and the progress of a transfer between ranks, which may take minutes on a slow link."""

import time
from collections.abc import Callable

from loguru import logger
from tqdm import tqdm

_PROGRESS_INTERVAL_S = 10

_current = ""


def describe_transfer() -> str:
    """Return the subject and the progress of this process's current transfer, or "". Any thread may ask."""
    return _current


def log_transfer(what: str, n_bytes: int) -> Callable[[int], None]:
    """Log that a transfer begins. Return a function that takes the bytes sent so far, and logs them now and then."""
    global _current
    size = tqdm.format_sizeof(n_bytes, "B")
    logger.info(f"Sending {what}: {size}")
    _current = f"transfer of {what}: {size}"
    start_s = logged_s = time.monotonic()

    def report_progress(n_sent: int) -> None:
        global _current
        nonlocal logged_s
        now_s = time.monotonic()
        if n_sent >= n_bytes:
            _current = ""
            logger.info(f"Sent {size} in {now_s - start_s:,.0f} s")
        elif now_s > logged_s + _PROGRESS_INTERVAL_S:
            logged_s = now_s
            remaining_s = (now_s - start_s) * (n_bytes - n_sent) / n_sent
            progress = f"{n_sent / n_bytes:.0%} of {size}; about {remaining_s:,.0f} s remain"
            _current = f"transfer of {what}: {progress}"
            logger.info(f"Sent {progress}")

    return report_progress
