"""decent/run/lock.py: whose file counts as a rival. tests/training has the lock between real runs."""

import json
from contextlib import nullcontext

import pytest

from decent.run import lock


@pytest.mark.parametrize(("arriving_launch", "is_refused"), [("ours", False), ("another", True)])
def test_file_that_arrives_during_the_wait_refuses_only_another_launch(
    tmp_path, monkeypatch, arriving_launch, is_refused
):
    """On a mounted bucket, the file of an earlier run may be replaced by that of another node of this launch."""

    def replace_while_watched(path):
        path.write_text(json.dumps({"launch": arriving_launch}))
        return True

    (tmp_path / lock.OWNER).write_text(json.dumps({"launch": "earlier"}))
    monkeypatch.setattr(lock, "_is_being_renewed", replace_while_watched)

    with pytest.raises(ValueError, match="in use") if is_refused else nullcontext():
        lock.take_ownership(tmp_path, lock.Owner(id="a", launch="ours", run="run", dashboard="run", requeues=0))
    lock.free()

    assert lock.read_owner(tmp_path)["launch"] == arriving_launch
