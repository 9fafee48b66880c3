"""Status lines and progress bars, which appear only when something takes long."""

import fcntl
import os
import pty
import struct
import termios
import time

import pytest

from decent.run import progress


def test_only_slow_stages_are_announced(logged, monkeypatch):
    monkeypatch.setattr(progress, "PATIENCE_S", 0.5)
    for stage in ("short", "long", "last"):
        progress.announce(stage)
        time.sleep(1 if stage == "long" else 0)
    progress.announce(None)
    time.sleep(0.7)
    assert logged == ["long"]


@pytest.mark.parametrize(("batch_s", "line"), [(10, ["Evaluating takes about 16 min"]), (0.1, [])])
def test_one_line_says_how_long_an_evaluation_takes(logged, monkeypatch, batch_s, line):
    """The first batch, which takes ten times as long as the others, does not count."""
    times_s = iter([0, 0, *(batch_s * (10 + i) for i in range(100))])
    monkeypatch.setattr(time, "monotonic", lambda: next(times_s))
    assert [*progress.show_progress(range(100), "Evaluating", total=100)] == [*range(100)]
    assert logged == line


@pytest.mark.parametrize("columns", [0, 80])
def test_terminal_with_a_size_shows_a_bar(monkeypatch, columns):
    monkeypatch.setattr(progress, "PATIENCE_S", 0)
    master_fd, slave_fd = pty.openpty()
    fcntl.ioctl(slave_fd, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
    with open(slave_fd, "w") as stderr, open(master_fd, "rb", 0) as terminal:
        monkeypatch.setattr("sys.stderr", stderr)
        for _ in progress.show_progress(range(3), "Evaluating", total=3):
            time.sleep(0.1)
        os.write(slave_fd, b"end\n")
        shown = terminal.read(10_000).decode()
    assert ("Evaluating:  67%" in shown) == (columns > 0), shown
