"""scripts/demo.py on a real emulated network."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scripts import demo
from scripts.lab.network import build_lab
from tests.support.launcher import wait_until

pytestmark = pytest.mark.lab


def start_demo(tmp_path):
    (tmp_path / "tmp").mkdir()
    return subprocess.Popen(
        [sys.executable, demo.__file__, "--seconds", "12"],
        cwd=tmp_path,
        env=os.environ | {"TMPDIR": str(tmp_path / "tmp")},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def processes_that_use(directory):
    """Return the processes whose environment names a directory."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        try:
            if str(directory).encode() in path.read_bytes():
                found.append(path.parent.name)
        except OSError:
            continue
    return found


def test_lab_in_a_user_namespace_limits_its_links():
    if subprocess.run(["unshare", "--map-root-user", "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("this system does not allow user namespaces")

    with build_lab(["5mbit"] * 2, rootless=True) as lab:
        assert lab.run("readlink", "/proc/self/ns/user", node="node1").strip() != os.readlink("/proc/self/ns/user")
        assert "rate 5Mbit" in lab.run("tc", "qdisc", "show", "dev", "eth0", node="node1")


@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_gossip_and_streaming_beat_ddp_in_the_same_time(tmp_path):
    process = start_demo(tmp_path)
    output, stderr = process.communicate(timeout=1200)  # Busy cores slow it down up to four times.
    assert process.returncode == 0, stderr
    assert "Traceback" not in stderr

    _, _, *rows = [line.strip("|").split("|") for line in output.splitlines() if line.startswith("|")]
    steps = {name.strip(): int(n_steps) for name, _, n_steps, _, _ in rows}
    losses = {name.strip(): float(loss) for name, *_, loss in rows}
    for method in ("Gossip", "Streaming DiLoCo"):
        assert steps[method] > 2 * steps["DDP"]
        assert losses[method] < losses["DDP"]

    assert (tmp_path / "demo.png").stat().st_size > 10_000
    assert list((tmp_path / "tmp").iterdir()) == []


@pytest.mark.slow
def test_ctrl_c_leaves_nothing_behind(tmp_path):
    process = start_demo(tmp_path)
    wait_until(lambda: list(tmp_path.glob("tmp/*/run/training")), timeout_s=300)
    assert len(processes_that_use(tmp_path)) > 4

    process.send_signal(signal.SIGINT)
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == 130
    assert "Traceback" not in stderr

    wait_until(lambda: not processes_that_use(tmp_path))
    assert list((tmp_path / "tmp").iterdir()) == []
    assert not (tmp_path / "demo.png").exists()
