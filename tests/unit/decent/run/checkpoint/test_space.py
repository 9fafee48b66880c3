"""The disk space that a run plans for."""

import shutil
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from config import Config
from decent.run.checkpoint import space
from decent.run.checkpoint.retention import Candidate, select_obsolete


def config(n_steps, schedule="cosine", **log):
    train = {"n_steps": n_steps, "lr_schedule": {"name": schedule, "warmup_steps": 0}}
    return Config.model_validate({"log": log, "train": train})


@given(
    first_step=st.integers(0, 40),
    n_steps=st.integers(10, 40),
    schedule=st.sampled_from(["cosine", "wsd"]),
    interval=st.integers(1, 12),
    keep_interval=st.none() | st.integers(1, 12),
    n_keep=st.integers(1, 4),
)
def test_plan_has_as_many_checkpoints_as_the_run_at_its_fullest(
    first_step, n_steps, schedule, interval, keep_interval, n_keep
):
    cfg = config(n_steps, schedule, checkpoint_interval=interval, keep_interval=keep_interval, keep_checkpoints=n_keep)
    on_disk = []
    most = 0
    for step in filter(cfg.saves_after, range(first_step + 1, n_steps + 1)):
        on_disk.append(Candidate(str(step), True, is_permanent=cfg.keeps_for_good(step)))
        most = max(most, len(on_disk))
        obsolete = select_obsolete(on_disk, n_keep)
        on_disk = [candidate for candidate in on_disk if candidate.name not in obsolete]
    assert space.count_planned(cfg, first_step)[0] == most


@pytest.fixture
def warnings_with(tmp_path, monkeypatch, logged):
    """Return a function that checks the room for three checkpoints of 100 bytes, and for replacing a model of 10."""

    def check(free_bytes, first_step=0):
        monkeypatch.setattr(
            shutil, "disk_usage", lambda path: SimpleNamespace(total=1000, free=free_bytes[path.name == "other"])
        )
        logged.clear()
        cfg = config(100, checkpoint_interval=10, keep_checkpoints=2)
        space.warn_unless_room(
            tmp_path / "checkpoint", cfg, first_step, space.Sizes(checkpoint_bytes=100, model_bytes=10)
        )
        return logged

    return check


def test_files_that_will_be_replaced_count_as_free(tmp_path, warnings_with):
    assert warnings_with([319])
    assert not warnings_with([320])

    (tmp_path / "best_model.pth").write_bytes(bytes(10))
    for step in (10, 20):
        (tmp_path / f"checkpoint/step-{step:09d}").mkdir(parents=True)
        (tmp_path / f"checkpoint/step-{step:09d}/index.json").write_bytes(bytes(100))
    assert warnings_with([109], first_step=20)
    assert not warnings_with([110], first_step=20)
    assert not warnings_with([0], first_step=100)


def test_link_to_another_disk_is_checked_apart_from_the_best_model(tmp_path, monkeypatch, warnings_with):
    (tmp_path / "other").mkdir()
    (tmp_path / "checkpoint").symlink_to("other")
    monkeypatch.setattr(space, "_share_a_disk", lambda *_: False)

    assert not warnings_with([20, 300])
    [warning] = warnings_with([19, 300])
    assert "best_model.pth" in warning
    [warning] = warnings_with([20, 299])
    assert "3 new checkpoints" in warning
