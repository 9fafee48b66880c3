"""Which warnings fail a test: see tests/support/other_packages.py."""

import importlib
import sys
import warnings

import pytest

PACKAGE = r"""
import warnings

PATTERN = "\d"  # an invalid escape sequence
warnings.warn("this package was built for another numpy")


def deprecated():
    warnings.warn("use something else", FutureWarning, stacklevel=2)


def use_deprecated():
    deprecated()


def check_argument():
    warnings.warn("the argument is doubtful")
"""


@pytest.fixture
def package(tmp_path, monkeypatch):
    """Provide another package, which warns twice while it is imported."""
    (tmp_path / "other_package.py").write_text(PACKAGE)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("other_package")
    del sys.modules["other_package"]


def test_deprecation_within_another_package_is_only_reported(package):
    with warnings.catch_warnings(record=True) as reported:
        package.use_deprecated()
    assert [warning.category for warning in reported] == [FutureWarning]


@pytest.mark.parametrize(("function", "category"), [("deprecated", FutureWarning), ("check_argument", UserWarning)])
def test_warning_that_our_call_causes_is_an_error(package, function, category):
    with pytest.raises(category):
        getattr(package, function)()
