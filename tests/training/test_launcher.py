"""The tests' own tools: the fork server, and the faults that they inject."""

import re
import signal

import pytest

from tests.support import fork_server
from tests.support.faults import CRASH, as_source, at_call, is_rank, on_rank, send_signal, slow_forward
from tests.support.launcher import INFO_PREFIX


@pytest.mark.extended
def test_late_reply_does_not_reach_the_next_run(launcher, monkeypatch):
    outlive_timeout = "signal.alarm(0); time.sleep(3); os._exit(7)"
    with monkeypatch.context() as patch:
        patch.setattr(fork_server, "REPLY_MARGIN_S", 0)
        with pytest.raises(AssertionError, match="has not answered"):
            launcher.run(first=outlive_timeout, timeout_s=1)

    assert launcher.run(first=CRASH).codes == [137]


def print_around_another_line():
    import os
    import sys
    import threading
    from types import SimpleNamespace

    from loguru import logger

    from decent.run.reporting.run_log import log_to_terminal

    class Interrupted:
        def __str__(self):
            os.write(2, b"from native code\n")
            thread = threading.Thread(target=logger.info, args=["from another thread"])
            thread.start()
            thread.join()
            return "second"

    log_to_terminal(SimpleNamespace(rank=0))
    print("first", Interrupted(), file=sys.stderr)
    print("unfinished", end="", file=sys.stderr, flush=True)


def test_printed_line_is_not_torn_by_another_writer(launcher):
    """The tests read what their injected code prints, while a background thread may log that it has saved."""
    run = launcher.run(first=as_source(print_around_another_line) + CRASH)
    lines = re.sub(INFO_PREFIX, "", run.errors[0]).splitlines()
    assert lines == ["from native code", "from another thread", "first second", "unfinished"]


def test_fault_happens_on_its_rank_only(launcher):
    run = launcher.run(n=2, first=on_rank(1, send_signal(signal.SIGKILL)) + CRASH)
    assert run.codes == [137, -signal.SIGKILL]


def test_fault_happens_before_its_call(launcher):
    first = slow_forward(sequence_s=0.005) + at_call(8, "DecentDP.mix", CRASH, when=is_rank(0))
    run = launcher.run("log.interval=1", first=first, code=137)
    assert "Trained to step 7" in run.errors[0]
    assert "Trained to step 8" not in run.errors[0]
    assert run.metrics[0]["ms_per_step"] >= 40  # eight sequences
