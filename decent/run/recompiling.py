"""Keeping what a user adds to an evaluation from using up the compiler's graphs.

torch compiles a function for at most eight shapes, and runs any further one eagerly. Samples and benchmarks have many
shapes. If they came first, as in a fine-tuning, training itself would stay uncompiled.
"""

import sys
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager

import torch


class Recompiling:
    """Decides whether a compiled function that meets new inputs is compiled again, or runs eagerly."""

    def __init__(self) -> None:
        self._is_forbidden = False
        self._stance = ExitStack()

    @contextmanager
    def forbidden(self) -> Generator[None]:
        """Use only the graphs that exist already in the block."""
        self._is_forbidden = True
        self._set_stance()
        try:
            yield
        finally:
            self._is_forbidden = False
            self._stance.close()

    def allowed_for[T](self, batches: Iterable[T]) -> Iterator[T]:
        """Yield the batches, and let the code that consumes them compile."""
        self._stance.close()
        try:
            yield from batches
        finally:
            self._set_stance()

    def _set_stance(self) -> None:
        may_be_compiled = "torch._dynamo" in sys.modules  # The import takes a second.
        if self._is_forbidden and may_be_compiled:
            self._stance.enter_context(torch.compiler.set_stance("eager_on_recompile"))
