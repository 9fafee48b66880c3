"""Scripts that use the library. Start with own_loop.py, or plain_train.py for the paper's experiment in one file."""

from pkgutil import extend_path

# Without this file, an installed package of the same name would hide this one. Users' own directories stay visible.
__path__ = extend_path([], __name__)
