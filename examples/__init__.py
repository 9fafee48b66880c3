"""Scripts that use the library. Start with own_loop.py, or with plain_train.py for the paper's experiment in one file.

Without this file, an installed package that is also called `examples` would hide this one.
"""
