"""The search for the number of sequences that fit into a GPU; tests/test_pretended_gpu.py tests the whole."""

from functools import partial

import pytest
import torch

from config import TrainConfig
from decent.run import rows


@pytest.mark.parametrize(("estimate", "tried"), [(90, [30, 15]), (14, [10]), (0, [])])
def test_no_number_is_tried_twice(monkeypatch, estimate, tried):
    monkeypatch.setattr(torch.compiler, "reset", lambda: None)
    seen = []

    def run_pass(n):
        seen.append(n)
        if n > 25:
            raise torch.OutOfMemoryError

    found = rows._try(run_pass, partial(TrainConfig().rows_per_pass, 30), estimate)
    assert (found, seen) == ((tried or [1])[-1], tried)
