"""scripts/environment.sh with the real pip, on nearly empty packages."""

import os
import shutil
import subprocess
import sys
import sysconfig
from importlib.metadata import distribution
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.support.launcher import ROOT

pytestmark = pytest.mark.timeout(300)

PIP = distribution("pip").locate_file("pip")  # Importing it would turn off setuptools' distutils for all tests.
PYTHON = f"python{sysconfig.get_python_version()}"
ROCM_BUILD = "2.12.1+rocm7.2"
PYPIS_GPU_BUILD = "2.11.0"
CONTAINER_BUILD = "2.12.0a0+cu130.nv26"


def write_wheel(directory, name, version, files=None):
    """Write a package, which pip finds without an index."""
    dist_info = f"{name}-{version}.dist-info"
    path = directory / f"{name}-{version}-py3-none-any.whl"
    with ZipFile(path, "w") as wheel:
        wheel.writestr(f"{dist_info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{dist_info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{dist_info}/RECORD", "")
        for file_name, content in (files or {}).items():
            wheel.writestr(file_name, content)
    return path


def write_torch(directory, version):
    is_for_cuda = "+cu" in version or version == PYPIS_GPU_BUILD
    files = {
        "torch/__init__.py": f"from . import version; __version__ = {version!r}",
        "torch/version.py": f"cuda = {is_for_cuda}; hip = {'+rocm' in version}",
        "torch/distributed/run.py": "import sys; print(sys.prefix)",
    }
    return write_wheel(directory, "torch", version, files)


class Machine:
    """A checkout that needs demo 2 and torch 2.13.0, and a Python in system/ that has pip but no ensurepip."""

    def __init__(self, directory):
        self.directory = directory
        (directory / "requirements.txt").write_text("torch==2.13.0 # a comment")
        (directory / "tests").mkdir()
        (directory / "tests/requirements.txt").write_text("-r ../requirements.txt\ndemo==2")

        index = directory / "index"
        index.mkdir()
        write_wheel(index, "demo", "2")
        for version in ("2.12.1", "2.13.0", "2.14.1"):
            write_torch(index, version)
        self.packages("system").mkdir(parents=True)
        write_wheel(index, "pip", "99", {"pip.pth": str(directory / "tools")})  # A copy of pip would take seconds.
        (directory / "tools").mkdir()
        (directory / "tools/pip").symlink_to(PIP)

        self._copy_python()
        self.env = {
            "PATH": f"{directory}/system/bin:{os.defpath}",
            "LD_LIBRARY_PATH": f"{sys.base_prefix}/lib",
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(index),
            "PIP_CONFIG_FILE": os.devnull,
        }

    def _copy_python(self):
        programs = self.directory / "system/bin"
        programs.mkdir()
        shutil.copy(sys.executable, programs / "python3")

        packages = self.packages("system")
        (packages / "pip").symlink_to(PIP)
        for entry in Path(sysconfig.get_path("stdlib")).iterdir():
            if entry.name not in ("ensurepip", "site-packages", "EXTERNALLY-MANAGED"):
                (packages.parent / entry.name).symlink_to(entry)

        has_pip = subprocess.run([programs / "python3", "-I", "-c", "import pip"], capture_output=True).returncode == 0
        if not has_pip:
            pytest.skip("this Python does not work in another directory")

    def packages(self, environment):
        return self.directory / environment / "lib" / PYTHON / "site-packages"

    def install(self, environment, *, torch, demo=None):
        """Put these versions into system/, or into a new virtual environment."""
        if environment != "system":
            self.run(f"python3 -m venv --without-pip {environment}").check_returncode()

        wheels = [write_torch(self.directory, torch)]
        if demo:
            wheels.append(write_wheel(self.directory, "demo", demo))
        pip = f"python3 -m pip --python {environment}/bin/python3"
        self.run(f"{pip} install {' '.join(wheel.name for wheel in wheels)}").check_returncode()

    def run(self, script):
        return subprocess.run(
            ["bash", "-euc", script], cwd=self.directory, env=self.env, capture_output=True, text=True
        )

    def use_environment(self, *, then="echo $VIRTUAL_ENV", code=0):
        """Install as the scripts do, run a command in that environment, and return all output."""
        process = self.run(
            f"exec 2>&1; . {ROOT}/scripts/environment.sh; use_environment tests/requirements.txt; {then}"
        )
        assert process.returncode == code, process.stdout
        return process.stdout

    def versions(self, name):
        """Return a package's version by the name of each environment that has it."""
        paths = self.directory.glob(f"*/lib/*/site-packages/{name}-*")
        return {path.parents[3].name: path.stem.removeprefix(f"{name}-") for path in paths}


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_scripts_change_no_package_of_a_users_environment(machine):
    machine.install(".venv", torch="2.14.1", demo="1")
    output = machine.use_environment()
    assert "The installed packages conflict with demo==2, so .venv-gpt2 is used instead\n" in output
    assert output.endswith(".venv-gpt2\n")
    assert machine.versions("demo") == {".venv": "1", ".venv-gpt2": "2"}
    assert machine.versions("torch") == {".venv": "2.14.1", ".venv-gpt2": "2.14.1"}


@pytest.mark.parametrize(
    ("is_ours", "before", "after"),
    [
        (True, "2.14.1", "2.14.1"),
        (False, "2.14.1+cu126", "2.14.1+cu126"),
        (True, "2.9.1", "2.13.0"),
        (True, "2.12.1+cpu", "2.13.0"),
        (True, ROCM_BUILD, ROCM_BUILD),
        (True, PYPIS_GPU_BUILD, "2.13.0"),
        (False, PYPIS_GPU_BUILD, PYPIS_GPU_BUILD),
    ],
)
def test_scripts_keep_a_torch_only_if_it_is_newer_than_the_pin_or_the_users_gpu_build(machine, is_ours, before, after):
    machine.install(".venv", torch=before)
    if is_ours:
        (machine.directory / ".venv/.ours").touch()

    assert machine.use_environment().endswith(".venv\n")
    assert machine.versions("demo") == {".venv": "2"}
    assert machine.versions("torch") == {".venv": after}


@pytest.mark.parametrize(
    ("outer", "build", "inner"), [("system", CONTAINER_BUILD, ".venv"), (".venv", ROCM_BUILD, ".venv-gpt2")]
)
def test_new_environment_shares_the_gpu_build(machine, outer, build, inner):
    machine.install(outer, torch=build, demo="1")
    output = machine.use_environment(then="python -c 'import torch; print(torch.__version__)'; torchrun")

    assert output.splitlines()[-2:] == [build, str(machine.directory / inner)]
    assert machine.versions("torch") == {outer: build}
    assert machine.versions("demo") == {outer: "1", inner: "2"}


def test_pytest_ignores_the_plugins_beside_a_shared_build(machine):
    machine.install("system", torch=ROCM_BUILD, demo="1")
    packages = machine.packages("system")
    (packages / "demo-1.dist-info/entry_points.txt").write_text("[pytest11]\ndemo = demo.removed_in_version_2\n")

    output = machine.use_environment(then=f"PYTHONPATH={packages} {sys.executable} -m pytest --help")
    assert "--numprocesses" in output


def test_notebook_without_torch_gets_the_pin_and_loses_its_plotting_backend(machine):
    machine.env["MPLBACKEND"] = "module://matplotlib_inline.backend_inline"
    assert "MPLBACKEND" not in machine.use_environment(then="env")
    assert machine.versions("torch") == {".venv": "2.13.0"}


def test_unsupported_gpu_build_is_named_and_left_alone(machine):
    machine.install("system", torch="2.9.1+cu128")
    assert "torch 2.9.1+cu128 is older than" in machine.use_environment()
    assert machine.versions("torch") == {"system": "2.9.1+cu128", ".venv": "2.13.0"}


def test_conflict_with_a_containers_constraints_is_shown_once(machine):
    machine.install("system", torch=CONTAINER_BUILD)
    (machine.directory / "constraints.txt").write_text("demo==1")
    machine.env["PIP_CONSTRAINT"] = "constraints.txt"

    output = machine.use_environment(code=1)
    assert output.count("(constraint) demo==1") == 1
    assert ".venv-gpt2" not in output


def test_python_without_any_pip_is_refused_in_one_line(machine):
    (machine.packages("system") / "pip").unlink()
    [line] = machine.use_environment(code=2).splitlines()
    assert "ensurepip" in line
