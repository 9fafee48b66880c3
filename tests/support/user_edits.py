"""Edits of train.py that insert a user's statements. The edited program has user_code.py as `mine`."""

import shutil

from tests.support.front_files import copy_front_files
from tests.support.launcher import ROOT

_IMPORT = ("train.py", "import argparse\n", "import argparse\nimport mine\n")


def edit_program(directory, *edits, root=ROOT):
    """Write an edited copy of a checkout, and return the options of `Launcher.run` that run it."""
    options = copy_front_files(directory, [_IMPORT, *edits], root=root)
    shutil.copy(ROOT / "tests/support/user_code.py", directory / "mine.py")
    return options


def insert_before(line):
    """Return a function that makes an edit of train.py from a statement."""
    indentation = line.removesuffix(line.lstrip())
    return lambda statement: ("train.py", line, f"{indentation}{statement}\n{line}")


with_model = insert_before("        run = job.open(")
with_optimizer = insert_before("    model = data_parallel(")
before_loading = insert_before("    with start_loop(")
after_loading = insert_before("        while True:")
before_step = insert_before("            lr = lr_at(")
after_backward = insert_before("            loop.poll_signals()")
after_update = insert_before("            model.exchange()")

ZERO = with_optimizer("optimizer = mine.build_zero(gpt)")


def tracking(wrapper_options, step_options):
    return [
        before_loading(f'stateful["tracker"] = tracker = DecentDP(mine.build_tracker(gpt), "exp", {wrapper_options})'),
        after_backward(f"mine.track_(tracker, gpt, {step_options})"),
    ]
