"""A pytest plugin with which scripts/test.sh runs the tests that are marked `alone` after all others."""

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--postpone-alone", metavar="FILE", help="leave out the tests marked alone, and list them in FILE")
    parser.addoption("--only-alone", action="store_true", help="leave out all other tests")


@pytest.hookimpl(trylast=True)  # -m and -k have then made their selection.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    alone = [item for item in items if item.get_closest_marker("alone")]
    others = [item for item in items if not item.get_closest_marker("alone")]

    if config.getoption("only_alone"):
        config.hook.pytest_deselected(items=others)
        items[:] = alone
    elif path := config.getoption("postpone_alone"):
        Path(path).write_text("".join(f"{item.nodeid}\n" for item in alone))
        config.hook.pytest_deselected(items=alone)
        items[:] = others
