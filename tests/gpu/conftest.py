"""Ends a session of GPU tests with the report of report.py."""

import pytest


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config):
    """Print the report after pytest's own summary, so that it is the last output."""
    if config.getoption("markexpr") != "gpu":  # This is not scripts/test_gpu.sh.
        return

    import torch

    from tests.gpu.report import format_report

    terminal = config.pluginmanager.get_plugin("terminalreporter")
    if torch.cuda.is_available():
        terminal.write_sep("-", "paste this into a bug report, also if everything passed")
        for line in format_report(terminal.stats):
            terminal.write_line(line)
