"""Runs on imitations of a mounted bucket, and URLs in place of paths. tests/system/test_mounts.py has real mounts."""

import errno
import os

import pytest

from tests.support.buckets import fail_once, hide_shared_directory, mount_without_cache
from tests.support.checkpoints import SAVING, rewind, run_in, steps_saved
from tests.support.faults import as_source, on_rank, slow_forward
from tests.support.launcher import EVALUATION, assert_refused, timeless

pytestmark = pytest.mark.extended


def logged_evaluations(run):
    return [int(match[1]) for match in map(EVALUATION.fullmatch, run.log) if match]


@pytest.mark.parametrize("append_errno", [errno.EPERM, errno.ENOTSUP], ids=errno.errorcode.get)
def test_run_saves_and_resumes_on_a_mount_without_a_cache(launcher, tmp_path, append_errno):
    mount = as_source(mount_without_cache, append_errno)
    whole = launcher.run(*SAVING, first=mount, code=0)
    assert logged_evaluations(whole) == [5, 10, 12]
    assert whole.log == whole.errors[0].splitlines()

    resumed = run_in(rewind(whole, tmp_path, to_step=5), launcher, *SAVING, first=mount)
    assert timeless(resumed) == timeless(launcher.compare_with(*SAVING))
    assert steps_saved(tmp_path) == [5, 10, 12]


def test_nodes_that_cannot_tell_that_they_share_a_directory_record_each_evaluation_once(launcher, tmp_path):
    first = as_source(hide_shared_directory) + slow_forward(sequence_s=0.005)
    keys = (*SAVING, "train.lr_schedule.name=constant")
    run_in(tmp_path, launcher, *keys, "train.n_steps=10", n=2, nodes=2, first=first, code=0)
    run = run_in(tmp_path, launcher, *keys, n=2, nodes=2, first=first)

    assert timeless(run) == timeless(launcher.run(*keys, n=2, nodes=2))
    assert logged_evaluations(run) == [5, 10, 12]


@pytest.mark.parametrize(
    ("rank", "function", "pattern", "error_number"),
    [
        (1, "mkdir", "step-0+12$", errno.ESTALE),
        (1, "replace", "step-0+12/worker", errno.EIO),
        (0, "replace", "step-0+12/index", errno.ENOENT),
        (0, "replace", "best_model", errno.EIO),
    ],
)
def test_passing_error_costs_no_file(launcher, rank, function, pattern, error_number):
    keys = ("log.eval_interval=12",)
    run = launcher.run(*keys, n=2, first=on_rank(rank, as_source(fail_once, function, pattern, error_number)), code=0)

    assert "injected" in run.errors[rank]
    assert "ERROR" not in run.errors[0]
    assert steps_saved(run.log_dir) == [12]


@pytest.mark.parametrize("key", ["log_dir", "data_dir", "checkpoint", "init_from"])
@pytest.mark.parametrize("url", ["s3://bucket/runs", "GS://bucket"])
def test_url_is_refused_with_the_advice_to_mount_it(launcher, key, url):
    run = launcher.run(f"{key}={url}", n=2)
    assert_refused(run, url, "mount")
    assert [name for name in os.listdir(run.log_dir.parent) if name.endswith(":")] == []


def test_run_that_an_earlier_version_has_put_into_a_directory_named_s3_resumes(launcher):
    earlier = launcher.compare_with(*SAVING)
    copy = f"import shutil; shutil.copytree({str(earlier.dir)!r}, 's3:/bucket/run')"
    run = launcher.run(*SAVING, "log_dir=s3://bucket", first=copy, code=0)
    assert "Resumed from" in run.errors[0]
