"""The two commands of docs/machines.md for other schedulers, with real MPIs on two emulated nodes."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.lab.network import build_lab
from tests.support.checkpoints import assert_equal, saved_states, steps_saved
from tests.support.launcher import ROOT, Run, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.slow, pytest.mark.timeout(900)]

N_STEPS = 400
KEYS = (
    f"train.n_steps={N_STEPS}",
    f"log.eval_interval={N_STEPS}",
    "log.interval=10",
    "train.topology=alternating-exp-ring",  # Its peers depend on the nodes.
    "train.timeout_s=120",
)
SCALED_DOWN = {
    "-n 4 ": "-n 2 ",
    "-n 16 ": "-n 4 ",
    "-ppn 4": "-ppn 2",
    "--nnodes=4": "--nnodes=2",
    "--nproc_per_node=4": "--nproc_per_node=2",
}

# Like ssh, this starts a command on another node, in a new session and without the job's environment.
REMOTE_SHELL = """#!/usr/bin/env bash
while [[ $1 == -* ]]; do shift; done
node=$1
shift
exec env -i HOME="$HOME" CUDA_VISIBLE_DEVICES= PATH=/usr/sbin:/usr/bin:/sbin:/bin setsid --wait \
    ip netns exec "$node" unshare --uts bash -c "hostname $node && $*"
"""

# These options take the place of a scheduler, which tells mpiexec its nodes.
MPIEXECS = {
    "mpich": "mpiexec.mpich -launcher rsh -launcher-exec ./rsh -hosts node0,node1",
    "openmpi": "mpiexec.openmpi --allow-run-as-root --mca plm_rsh_agent $PWD/rsh --host node0:2,node1:2",
}


def read_job_scripts(mpi):
    """Return the manual's two job scripts for two nodes with two workers each, with its options for this MPI."""
    page = (ROOT / "docs/machines.md").read_text().replace("\\\n", "")
    [section] = re.findall(r"^## PBS, LSF and Grid Engine$(.*?)^## ", page, re.DOTALL | re.MULTILINE)
    [open_mpi_options] = re.findall(r"`(--map-by ppr:N:node[^`]*)`", section)

    scripts = []
    for script in re.findall(r"```sh\n(.*?)```", section, re.DOTALL):
        for full_size, small_size in SCALED_DOWN.items():
            script = script.replace(full_size, small_size)
        if mpi == "openmpi":
            script = re.sub(r"-ppn (\d) -bind-to none", open_mpi_options.replace(":N:", r":\1:"), script)
        scripts.append(script.replace("mpiexec", MPIEXECS[mpi]))
    return scripts


@pytest.mark.parametrize("layout", ["torchrun per node", "process per GPU"])
@pytest.mark.parametrize("mpi", MPIEXECS)
def test_job_saves_at_its_time_limit_and_resumes_to_the_parameters_of_torchrun(launcher, tmp_path, mpi, layout):
    if not shutil.which(f"mpiexec.{mpi}"):
        pytest.skip("needs Debian's openmpi-bin and mpich")
    (tmp_path / "rsh").write_text(REMOTE_SHELL)
    (tmp_path / "rsh").chmod(0o755)

    per_node, per_gpu = read_job_scripts(mpi)
    script = per_node if layout == "torchrun per node" else per_gpu
    script = re.sub(r"train\.py \S+", " ".join(launcher.arguments(None, KEYS)), script)

    env = launcher.environment(tmp_path, None)
    env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
    del env["OMP_NUM_THREADS"]
    log = tmp_path / "log/gossip/train.log"

    with build_lab(["unlimited"] * 2) as lab:
        command = lab.command("bash", "-c", script, node="node0", cwd=tmp_path)
        job = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL)
        wait_until(lambda: job.poll() is not None or (log.exists() and "Trained to step" in log.read_text()), 300)

        lab.run("pkill", "-ALRM", "-x", "timeout")  # Its time is up. The lab sees only its own processes.
        assert job.wait(120) != 0
        assert 0 < steps_saved(tmp_path / "log")[-1] < N_STEPS

        subprocess.run(command, env=env, stdin=subprocess.DEVNULL, check=True, timeout=400)

    assert "Resumed from" in log.read_text()
    assert "4 workers on 2 nodes" in log.read_text()
    found = saved_states(Run([0], [], tmp_path / "log"), N_STEPS)
    expected = saved_states(launcher.compare_with(*KEYS, n=4, nodes=2, timeout_s=300))
    assert_equal([state["model"] for state in found], [state["model"] for state in expected])
