"""decent/run/shared_bucket.py: which paths may be in a bucket. tests/system/test_mounts.py has real ones."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from decent.run import shared_bucket

MOUNTS = r"""/dev/vda / ext4 rw 0 0
:s3:runs /my\040bucket fuse.rclone rw 0 0
/dev/vdb /my\040bucket/disk ext4 rw 0 0
/dev/vdc /windows fuseblk rw 0 0
"""


@pytest.mark.parametrize(
    ("path", "expected"), [("/my bucket/log", True), ("/my bucket/disk/log", False), ("/windows", False), ("/a", False)]
)
def test_nearest_mount_point_decides(tmp_path, monkeypatch, path, expected):
    (tmp_path / "mounts").write_text(MOUNTS)
    monkeypatch.setattr(shared_bucket, "MOUNTS", tmp_path / "mounts")
    assert shared_bucket.is_on_fuse(Path(path)) == expected


def test_probe_leaves_a_new_log_dir_empty_for_a_run_that_starts_beside_it(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_bucket, "is_on_fuse", lambda path: True)
    world = SimpleNamespace(rank=0, world_size=2, first=lambda x: x, all_gather=lambda x: [x, x], barrier=lambda: None)

    shared_bucket.inspect_disk(world, tmp_path / "log", ranks=(0,), probes=True)
    assert list((tmp_path / "log").iterdir()) == []
