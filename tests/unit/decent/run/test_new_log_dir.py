"""Runs that start together may share a new log_dir, so none removes it: another may be between two of its calls."""

from types import SimpleNamespace

from decent.join.admission import scratch_directory
from decent.run.directory import find_ranks_on_disk

WORLD = SimpleNamespace(rank=0, world_size=1, first=lambda x: x, all_gather=lambda x: [x], barrier=lambda: None)


def test_probe_of_the_disk_leaves_it_empty(tmp_path):
    assert find_ranks_on_disk(WORLD, tmp_path / "log") == (0,)
    assert list((tmp_path / "log").iterdir()) == []


def test_scratch_directory_of_join_leaves_it_empty(tmp_path):
    with scratch_directory(tmp_path / "log") as scratch:
        (scratch / "file").touch()
    assert list((tmp_path / "log").iterdir()) == []
