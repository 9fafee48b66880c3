"""Tests on several null GPUs that queue their work, have values, and are connected by a stand-in for NCCL.

torch's own NCCL backend, allocator and autograd run unchanged. This cannot show NCCL's own code, times or compiled
kernels.

launches.py    runs train.py there; start reading here
streams.cpp    streams and events, in front of ../driver.cpp
nccl.cpp       communicators, collectives and messages
values.py      computes each kernel on the CPU
faults.py      makes that NCCL fail, or choose other algorithms
traces.py      finds calls that do not match, deadlocks, races between streams, and waits that nothing can interrupt
"""

import pytest

from tests.null_gpu import driver
from tests.support.launcher import open_launcher


@pytest.fixture(scope="session")
def cluster_variables(driver_variables, tmp_path_factory):
    """Provide the environment variables with which a new process loads the streams and NCCL."""
    library = driver.build_cluster(tmp_path_factory.mktemp("cluster"))
    return {"LD_PRELOAD": f"{library}:{driver_variables['LD_PRELOAD']}"}


@pytest.fixture(scope="session")
def cluster_launcher(cluster_variables, tmp_path_factory):
    """Provide a Launcher for launches.launch()."""
    with open_launcher(tmp_path_factory.mktemp("train"), env=cluster_variables) as launcher:
        yield launcher
