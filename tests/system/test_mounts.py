"""Runs on real mounts of one bucket, through rclone and an S3 server on loopback."""

import json
import pickle
import re
import signal
import time
from contextlib import ExitStack, suppress

import pytest
import torch

from decent import DecentDP
from decent.run.checkpoint import writer
from tests.support.buckets import serve_bucket
from tests.support.checkpoints import steps_saved
from tests.support.faults.processes import CRASH, send_signal, set_attribute
from tests.support.faults.speed import slow_forward
from tests.support.injection import NOTHING, inject
from tests.support.launcher import EVALUATION, ROOT, Run, timeless, wait_until
from tests.unit.data.commands import run_script

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.fault]

KEYS = ("log.run_name=run", "train.n_steps=30")
CACHES = {"no cache": (), "cache": ("--vfs-cache-mode=writes",)}


def read_documented_options():
    [options] = re.findall(r"rclone mount \S+ \S+ --daemon (.*)", (ROOT / "docs/machines.md").read_text())
    return options.split()


@pytest.fixture
def bucket(tmp_path):
    with serve_bucket(tmp_path) as bucket:
        yield bucket


@pytest.mark.parametrize("cache", CACHES)
def test_killed_run_on_two_nodes_resumes_on_fresh_mounts(launcher, bucket, cache):
    stored = Run([0], [], bucket.objects / "log")

    def has_uploaded(step):
        return len(list(bucket.objects.glob(f"log/run/checkpoint/step-{step:09d}/[iw]*"))) == 3

    def has_all_records():
        # The server does not replace a file atomically.
        with suppress(OSError, ValueError, RuntimeError, EOFError, pickle.UnpicklingError):
            best_step = torch.load(stored.dir / "best_model.pth", weights_only=True)["step"]
            has_best = best_step == min(stored.metrics, key=lambda metrics: metrics["val_loss"])["step"]
            return len(stored.metrics) == 6 and has_best and "finished" in "".join(stored.log) and has_uploaded(30)

    def train(names, *, first, code, until):
        with ExitStack() as stack:
            log_dirs = [stack.enter_context(bucket.mounted(name, *CACHES[cache])) / "log" for name in names]
            paced = inject(slow_forward, sequence_s=0.05) + first
            run = launcher.run(*KEYS, n=2, nodes=2, log_dirs=log_dirs, first=paced, code=code, timeout_s=200)
            wait_until(until)
        return run

    kill = inject(time.sleep, 8) + CRASH  # A cache uploads a file after 5 s.
    train("ab", first=kill.at_call(18, DecentDP, "mix"), code=137, until=lambda: has_uploaded(15))
    resumed = train("cd", first=NOTHING, code=0, until=has_all_records)

    assert "step-000000015: step 15" in resumed.stderr[0]
    assert "ERROR" not in resumed.stderr[0]
    assert timeless(stored) == timeless(launcher.run(*KEYS, n=2, nodes=2))
    assert [int(match[1]) for match in map(EVALUATION.fullmatch, stored.log) if match] == [5, 10, 15, 20, 25, 30]
    assert 30 in steps_saved(stored.log_dir)


@pytest.mark.parametrize("cache", CACHES)
def test_stopped_gossip_run_writes_one_state_first_and_leaves_only_the_whole_checkpoint(launcher, bucket, cache):
    keys = (*KEYS, "log.eval_interval=100")
    first = inject(set_attribute, writer, "_MIN_BYTES", 0) + inject(set_attribute, writer, "_MIN_STATES", 2)
    first += inject(send_signal, signal.SIGUSR1).at_call(15, DecentDP, "mix")

    def stored_files():
        return sorted(path.name for path in bucket.objects.glob("log/run/checkpoint/*/*"))

    with bucket.mounted("a", *CACHES[cache]) as a, bucket.mounted("b", *CACHES[cache]) as b:
        run = launcher.run(*keys, n=4, nodes=2, log_dirs=[a / "log", b / "log"], first=first, code=0, timeout_s=200)
        wait_until(lambda: stored_files() == ["index.json", *(f"worker-0000{rank}.pt" for rank in range(4))])

        # Both mounts upload the index. Unlike S3, this server loses a file if its replacement is cut short.
        wait_until(lambda: not bucket.is_uploading("index.json"))

    assert "Saved one worker's state" in run.stderr[0]
    assert "ERROR" not in run.stderr[0]

    with bucket.mounted("c") as mount:
        resumed = launcher.run(*keys, f"log_dir={mount}/log", n=4, nodes=2, code=0, timeout_s=200)
    assert re.search(r"Resumed from \S+/step-\d+: step", resumed.stderr[0])


@pytest.mark.parametrize("cache", CACHES)
def test_second_run_is_refused_on_the_same_mount_and_on_another(launcher, bucket, tmp_path, cache):
    options = read_documented_options() if cache == "cache" else ("--dir-cache-time=5s",)
    endless = ("log.run_name=run", "train.n_steps=100000", "log.eval_interval=100000")
    owner = bucket.objects / "log/run/owner.json"

    with bucket.mounted("a", *options) as own, bucket.mounted("b", *options) as other:
        first = launcher.start(tmp_path, *endless, f"log_dir={own}/log", first=inject(slow_forward, sequence_s=0.05))
        try:
            wait_until(owner.exists)
            for mount in (own, other):
                assert "is in use" in launcher.run(*endless, f"log_dir={mount}/log", code=2).stderr[0]
            assert json.loads(owner.read_text())["pid"] == first.pid
        finally:
            first.terminate()
            first.wait()


def test_preparation_needs_a_mount_with_a_cache(bucket, tmp_path):
    (tmp_path / "text.txt").write_text("\n".join(f"Line number {number}." for number in range(999)))
    arguments = ("--input", tmp_path / "text.txt", "--lines", "--out")

    with bucket.mounted("plain") as mount:
        assert "--vfs-cache-mode" in run_script(*arguments, mount / "data", returncode=2)
    with bucket.mounted("cached", *CACHES["cache"]) as mount:
        assert "train.bin" in run_script(*arguments, mount / "data")
