"""Logging the size and the progress of a transfer between ranks, which may take minutes on a slow link."""

import time
from collections.abc import Callable

from loguru import logger
from tqdm import tqdm

_PROGRESS_INTERVAL_S = 10


def log_transfer(what: str, n_bytes: int) -> Callable[[int], None]:
    """Log that a transfer begins. Return a function that takes the bytes sent so far, and logs them now and then."""
    size = tqdm.format_sizeof(n_bytes, "B")
    logger.info(f"Sending {what}: {size}")
    start_s = logged_s = time.monotonic()

    def report_progress(n_sent: int) -> None:
        nonlocal logged_s
        now_s = time.monotonic()
        if n_sent >= n_bytes:
            logger.info(f"Sent {size} in {now_s - start_s:,.0f} s")
        elif now_s > logged_s + _PROGRESS_INTERVAL_S:
            logged_s = now_s
            remaining_s = (now_s - start_s) * (n_bytes - n_sent) / n_sent
            logger.info(f"Sent {n_sent / n_bytes:.0%} of {size}; about {remaining_s:,.0f} s remain")

    return report_progress
