"""CONTRIBUTING.md's recipes, followed in a copy of the checkout. Each changes the result, and a resume does not."""

import functools
import re

import pytest

from tests.support.checkpoints import SAVING, assert_equal, rewind, run_in, saved_states
from tests.support.fork_server import ForkServer
from tests.support.launcher import Launcher, timeless
from tests.support.recipes import CODEC_NAMES, copy_with_all_additions

pytestmark = pytest.mark.extended

N_WORKERS = 4  # for topologies. Two suffice for the other additions.


class Checkout:
    """A copy of the project with all additions."""

    def __init__(self, root, launcher):
        self.root = root
        self.launcher = launcher
        self.compare_with = functools.cache(self.train)  # Tests share these runs, so they must not modify them.

    def train(self, *overrides, n=N_WORKERS, script="train.py", place=None, code=0):
        options = {"n": n, "train_py": self.root / script, "code": code}
        return run_in(place or self.launcher.place(), self.launcher, *SAVING, *overrides, **options)


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    root = tmp_path_factory.mktemp("checkout")
    copy_with_all_additions(root)

    server = ForkServer(root)
    yield Checkout(root, Launcher(tmp_path_factory.mktemp("runs"), server))
    server.stop()


@pytest.fixture(scope="module")
def plain(checkout):
    return checkout.compare_with(n=N_WORKERS)


@pytest.mark.parametrize(
    ("overrides", "options"),
    [
        pytest.param(["train.comm_dtype=grid"], {"n": 2}, id="codec"),
        pytest.param(["train.comm_dtype=sparse"], {"n": 2}, id="sparse codec"),
        pytest.param(["train.topology=star"], {"n": N_WORKERS}, id="topology"),
        pytest.param(["train.topology=static-ring"], {"n": N_WORKERS}, id="mixing matrix"),
        pytest.param(["train.optim.name=signum", "train.optim.accum_steps=None"], {"n": 2}, id="optimizer"),
        pytest.param([], {"n": 2, "script": "lazy.py"}, id="mixing rule"),
        pytest.param(["train.backend=local_sgd"], {"n": 2}, id="backend"),
    ],
)
def test_addition_changes_the_result_and_a_resume_does_not(checkout, tmp_path, overrides, options):
    whole = checkout.compare_with(*overrides, **options)
    assert whole.losses[-1] != checkout.compare_with(n=options["n"]).losses[-1]
    assert whole.losses[-1] < whole.losses[0]

    resumed = checkout.train(*overrides, **options, place=rewind(whole, tmp_path, to_step=5))
    assert "Resumed from" in resumed.stderr[0]
    assert timeless(resumed) == timeless(whole)
    for found, expected in zip(saved_states(resumed), saved_states(whole), strict=True):
        assert_equal(dict(found["model"]), dict(expected["model"]))


def test_codec_is_used_whatever_its_name(checkout):
    plain = checkout.compare_with(n=2)
    runs = [checkout.compare_with(f"train.comm_dtype={name}", n=2) for name in CODEC_NAMES]
    for run in runs:
        assert run.losses == runs[0].losses
        assert run.metrics[-1]["sent_bytes_per_step"] == plain.metrics[-1]["sent_bytes_per_step"] / 2


def test_static_ring_sends_to_both_neighbors_in_any_codec_without_state(checkout, plain):
    ring = "train.topology=static-ring"
    for name in ("auto", "grid", "sparse"):  # Each takes half the bytes of float32.
        run = checkout.train(ring, f"train.comm_dtype={name}")
        assert run.metrics[-1]["sent_bytes_per_step"] == plain.metrics[-1]["sent_bytes_per_step"]
        assert f"sends {name.replace('auto', 'bfloat16')}" in run.stderr[0]

    assert '"bfloat16"' in checkout.train(ring, "train.comm_dtype=int8", code=2).error_line()
    assert "equal" in checkout.train(ring, "train.shares=[1,1,1,2]", code=2).error_line()


def test_graph_that_never_averages_trains_only_with_a_mixing_rule(checkout):
    refused = checkout.train("train.topology=rotation", code=2)
    assert re.search(r'ERROR.*"rotation" never averages', refused.stderr[0])
    assert "Traceback" not in "".join(refused.stderr)

    lazy = checkout.train("train.topology=rotation", script="lazy.py")
    assert lazy.losses[-1] < lazy.losses[0]


def test_codec_without_a_case_in_the_factory_is_refused(checkout):
    run = checkout.train("train.comm_dtype=forgotten", n=2, code=2)
    assert re.search(r"ERROR.*forgotten.*factory\.py", run.stderr[0])
    assert "Traceback" not in "".join(run.stderr)


def test_traffic_of_a_backend_is_counted_or_unknown(checkout, plain):
    counted = checkout.train("train.backend=local_sgd", "log.interval=5", "train.n_steps=5")
    uncounted = checkout.train("train.backend=uncounted", "log.interval=5", n=2)

    # The first five steps have one all-reduce. Gossip sends the model once in a step.
    model_bytes = plain.metrics[-1]["sent_bytes_per_step"]
    assert counted.metrics[0]["sent_bytes_per_step"] == 2 * (N_WORKERS - 1) / N_WORKERS * model_bytes / 5
    assert counted.metrics[0]["network_wait_fraction"] > 0
    assert "B/step" in counted.stderr[0]

    for metrics in uncounted.metrics:
        assert (metrics["sent_bytes_per_step"], metrics["network_wait_fraction"]) == (None, None)
    assert "Trained to step" in uncounted.stderr[0]
    assert not re.search("B/step|network wait", uncounted.stderr[0])
