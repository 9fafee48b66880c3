"""Warning filters under which a test fails for a warning that our code causes, but not for one of another package."""

import sys

OUR_MODULES = ("config", "data", "decent", "examples", "model", "optim", "scripts", "tests", "train")

# These refine "error" in pyproject.toml, and a later filter takes precedence over an earlier one.
FILTERS = (
    # A deprecation names the module that uses the deprecated feature, so ours are left to the last filter.
    "default::DeprecationWarning",
    "default::PendingDeprecationWarning",
    "default::FutureWarning",
    # A package may warn while it is imported: of an invalid escape sequence if it has no bytecode yet, for example.
    f"ignore::{__name__}.WarningOfAnImport",
    rf"error:::({'|'.join(OUR_MODULES)})(\.|$)",
)


def is_importing() -> bool:
    """Return whether an import is in progress that has not reached any of our code."""
    frame = sys._getframe()
    while frame := frame.f_back:
        module = frame.f_globals.get("__name__", "")
        if module.startswith(("importlib._bootstrap", "_frozen_importlib")):
            return True
        if module != __name__ and module.partition(".")[0] in OUR_MODULES:
            return False
    return False


class _MatchesDuringImports(type):
    def __subclasscheck__(cls, category: type) -> bool:
        return is_importing()


class WarningOfAnImport(Warning, metaclass=_MatchesDuringImports):
    """A category that includes any warning of another package's import. A filter cannot see the stack otherwise."""
