"""Replaces its process with `python -u ARGUMENTS...`. With this as its script, a spare can become any program."""

import os
import sys

if __name__ == "__main__":
    os.execv(sys.executable, [sys.executable, "-u", *sys.argv[1:]])
