"""The manual's recipes give the same parameters with NCCL as on CPUs."""

import pytest

from tests.null_gpu.cluster.launches import GOSSIP, TIMEOUT_S, launch
from tests.support.checkpoints import assert_equal
from tests.support.fork_server import ForkServer
from tests.support.launcher import Launcher
from tests.support.recipes import copy_with_all_additions

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(2 * TIMEOUT_S)]

RECIPES = {
    "codec": "train.comm_dtype=grid",
    "sparse codec": "train.comm_dtype=sparse",
    "topology": "train.topology=static-ring",
    "codec on that topology": "train.comm_dtype=grid train.topology=static-ring",
    "optimizer": "train.optim.name=signum train.optim.accum_steps=None",
}


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    root = tmp_path_factory.mktemp("checkout")
    copy_with_all_additions(root)
    return root


@pytest.fixture(scope="module")
def edited_launcher(checkout, cluster_variables, tmp_path_factory):
    server = ForkServer(checkout, env=cluster_variables)
    yield Launcher(tmp_path_factory.mktemp("runs"), server)
    server.stop()


@pytest.mark.parametrize("name", RECIPES)
def test_recipe_gives_the_parameters_of_cpus(edited_launcher, checkout, name):
    keys = (*RECIPES[name].split(), "train.n_steps=3")
    on_gpus, on_cpus = (
        launch(edited_launcher, edited_launcher.place(), GOSSIP, *keys, gpus=gpus, train_py=checkout / "train.py")
        for gpus in (4, 0)
    )
    assert_equal(on_gpus.parameters, on_cpus.parameters)
