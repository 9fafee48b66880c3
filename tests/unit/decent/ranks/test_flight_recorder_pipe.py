"""decent/ranks/flight_recorder.py. The dumps themselves are tested on the null GPU."""

import torch

from decent.ranks.flight_recorder import dump_on_request


def test_pipe_that_cannot_be_created_only_causes_a_warning(monkeypatch, tmp_path, logged):
    monkeypatch.setattr(torch, "__version__", "2.16.0")
    monkeypatch.setenv("TORCH_NCCL_DEBUG_INFO_PIPE_FILE", str(tmp_path / "missing/nccl"))

    dump_on_request.__wrapped__(0)
    [line] = logged
    assert "missing/nccl0.pipe" in line
