"""Launchers other than torchrun, and platforms that restart a job with the same command."""

import os
import signal
import socket
import sys

import pytest
import torch

from decent import DecentDP, World
from decent.run.hardware import device
from tests.support.checkpoints import SAVING, rewind, run_in
from tests.support.faults.processes import send_signal, set_variables
from tests.support.injection import current_rank, inject
from tests.support.launcher import timeless

pytestmark = pytest.mark.extended


def forget_node_size():
    del os.environ["LOCAL_WORLD_SIZE"]


WITHOUT_NODE_SIZE = inject(forget_node_size)
AS_EARLIER_VERSIONS = inject(set_variables, LOCAL_WORLD_SIZE="1")
FIVE_STEPS = "train.n_steps=5"


@pytest.mark.parametrize(
    ("variable", "value", "warns"), [("PET_NNODES", "2", True), ("PALS_RANKID", "3", True), ("PET_NNODES", "1", False)]
)
def test_plain_python_in_one_of_several_pods_warns_and_trains(launcher, variable, value, warns):
    screen = launcher.run("train.n_steps=3", env={variable: value}, code=0).stderr[0]
    assert any(variable in line and "torchrun" in line for line in screen.splitlines()) == warns


def test_workers_of_torchrun_in_several_pods_do_not_warn(launcher):
    assert "PET_NNODES" not in launcher.run("train.n_steps=3", n=2, nodes=2, env={"PET_NNODES": "2"}, code=0).stderr[0]


@pytest.mark.parametrize("key", ["train.island_size=node", "train.topology=None"])
def test_nodes_are_counted_from_the_local_ranks(launcher, key):
    counted = launcher.run(key, FIVE_STEPS, n=4, nodes=2, first=WITHOUT_NODE_SIZE)
    assert timeless(counted) == timeless(launcher.compare_with(key, FIVE_STEPS, n=4, nodes=2))
    assert "4 workers on 2 nodes" in counted.stderr[0]


def rename_variables(*mpi_names):
    """Give torchrun's variables the names of an MPI."""
    for name, mpi_name in zip(("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"), mpi_names, strict=True):
        os.environ[mpi_name] = os.environ.pop(name)


OPEN_MPI = [f"OMPI_COMM_WORLD_{name}" for name in ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")]
MPICH = ["PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"]


@pytest.mark.parametrize("names", [OPEN_MPI, MPICH], ids=["Open MPI", "MPICH"])
def test_processes_of_mpiexec_train_as_torchruns_workers_do(launcher, names):
    run = launcher.run("train.topology=None", FIVE_STEPS, n=4, nodes=2, first=inject(rename_variables, *names))
    assert timeless(run) == timeless(launcher.compare_with("train.topology=None", FIVE_STEPS, n=4, nodes=2))
    assert "4 workers on 2 nodes" in run.stderr[0]


def test_processes_of_mpiexec_are_told_to_pass_the_address(launcher):
    assert "MASTER_ADDR" in launcher.run(env=dict(zip(MPICH, "0202", strict=True))).error_line()


def test_own_loop_gets_no_ranks_from_mpiexec(monkeypatch):
    for name, value in {**dict(zip(MPICH, "1212", strict=True)), "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    assert World.from_env().world_size == 1


def deal_ranks_in_turn():
    local_rank, host = divmod(current_rank(), 2)
    os.environ["LOCAL_RANK"] = str(local_rank)
    socket.gethostname = lambda: f"host{host}"


@pytest.mark.parametrize(("node_size", "warns"), [("", True), ("2", True), ("1", False)])
def test_ranks_that_are_dealt_to_the_hosts_in_turn_get_a_warning(launcher, node_size, warns):
    first = inject(deal_ranks_in_turn) + inject(set_variables, LOCAL_WORLD_SIZE=node_size)
    run = launcher.run("train.n_steps=3", n=4, nodes=2, first=first, code=0)
    assert any("WARNING" in line and "in turn" in line for line in run.log) == warns


def test_topology_that_does_not_fit_the_counted_nodes_keeps_one_worker_per_node(launcher):
    run = launcher.run("train.topology=alternating-exp-ring", n=2, first=WITHOUT_NODE_SIZE, code=0)
    assert "2 workers on 2 nodes" in run.stderr[0]
    assert any("WARNING" in line and "LOCAL_WORLD_SIZE" in line for line in run.log)


@pytest.mark.parametrize("keys", ["train.island_size=node", "train.topology=None train.comm_dtype=int1"])
def test_run_that_took_every_worker_for_a_node_resumes(launcher, tmp_path, keys):
    keys = (*SAVING, *keys.split())
    earlier = launcher.run(*keys, n=4, nodes=2, first=AS_EARLIER_VERSIONS, code=0)
    assert "4 workers on 4 nodes" in earlier.stderr[0]

    resumed = run_in(
        rewind(earlier, tmp_path, to_step=5), launcher, *keys, n=4, nodes=2, first=WITHOUT_NODE_SIZE, code=0
    )
    assert "step-000000005: step 5" in resumed.stderr[0]
    assert resumed.metrics[-1]["val_loss"] == pytest.approx(earlier.metrics[-1]["val_loss"], abs=0.1)


@pytest.mark.parametrize("text", [b'log = "info"', b"log = [1]\ntrain = 3", b"[[log]]", b"\xff\xfe", b"not = = TOML"])
def test_another_programs_configuration_in_log_dir_is_left_alone(launcher, tmp_path, text):
    paths = [tmp_path / "config.toml", tmp_path / "5/config.toml"]
    (tmp_path / "5").mkdir()
    for path in paths:
        path.write_bytes(text)

    launcher.run(f"log_dir={tmp_path}", "train.n_steps=3", code=0)
    assert [path.read_bytes() for path in paths] == [text, text]


def limit_container(n_cores):
    """Imitate a container with a CPU quota on a host with 64 cores, and print the threads that torch is given."""
    device.container_cores = lambda: n_cores
    device.environment_sets_threads = lambda: False
    device._THREADS_AT_IMPORT = 64
    torch.get_num_threads = lambda: 64
    torch.set_num_threads = lambda n: print(f"threads={n}", file=sys.stderr)


def test_workers_of_a_node_divide_their_containers_cores(launcher):
    run = launcher.run("train.n_steps=3", n=4, nodes=2, first=inject(limit_container, 6), code=0)
    assert all("threads=3\n" in screen for screen in run.stderr)


def test_slurm_job_learns_whether_an_attempt_has_started_saved_and_finished(launcher, tmp_path):
    def attempt(name, **options):
        events = ("started", "saved", "finished")
        markers = {f"DECENT_{event.upper()}_MARKER": str(tmp_path / f"{name}.{event}") for event in events}
        run = launcher.run(f"log_dir={tmp_path}/log", env={"SLURM_JOB_ID": "7", **markers}, code=0, **options)
        return run.stderr[0], {path.suffix for path in tmp_path.glob(f"{name}.*")}

    screen, markers = attempt("stopped", first=inject(send_signal, signal.SIGUSR1).at_call(3, DecentDP, "mix"))
    assert markers == {".started", ".saved"}
    assert "unless SLURM requeues the job" in screen

    assert attempt("finishing")[1] == {".started", ".saved", ".finished"}
    assert attempt("idle")[1] == {".started", ".finished"}
