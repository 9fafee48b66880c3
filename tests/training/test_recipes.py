"""CONTRIBUTING.md's recipes, followed in a copy of the checkout. Each changes the result, and a resume does not."""

import re

import pytest

from tests.support.checkpoints import SAVING, assert_equal, rewind, run_in, saved_states
from tests.support.fork_server import ForkServer
from tests.support.launcher import Launcher, timeless
from tests.support.recipes import CODEC_NAMES, copy_with_all_additions

pytestmark = pytest.mark.extended

N_WORKERS = 4


class Checkout:
    """A copy of the project with all additions."""

    def __init__(self, root, launcher):
        self.root = root
        self.launcher = launcher

    def train(self, *overrides, script="train.py", place=None, code=0):
        options = {"n": N_WORKERS, "train_py": self.root / script, "code": code}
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
    return checkout.train()


@pytest.mark.parametrize(
    ("script", "overrides"),
    [
        pytest.param("train.py", ["train.comm_dtype=grid"], id="codec"),
        pytest.param("train.py", ["train.comm_dtype=sparse"], id="sparse codec"),
        pytest.param("train.py", ["train.topology=star"], id="topology"),
        pytest.param("train.py", ["train.topology=static-ring"], id="mixing matrix"),
        pytest.param("train.py", ["train.optim.name=signum", "train.optim.accum_steps=None"], id="optimizer"),
        pytest.param("lazy.py", [], id="mixing rule"),
        pytest.param("train.py", ["train.backend=local_sgd"], id="backend"),
    ],
)
def test_addition_changes_the_result_and_a_resume_does_not(checkout, plain, tmp_path, script, overrides):
    whole = checkout.train(*overrides, script=script)
    assert whole.losses[-1] != plain.losses[-1]
    assert whole.losses[-1] < whole.losses[0]

    resumed = checkout.train(*overrides, script=script, place=rewind(whole, tmp_path, to_step=5))
    assert "Resumed from" in resumed.stderr[0]
    assert timeless(resumed) == timeless(whole)
    for found, expected in zip(saved_states(resumed), saved_states(whole), strict=True):
        assert_equal(dict(found["model"]), dict(expected["model"]))


def test_codec_is_used_whatever_its_name(checkout, plain):
    runs = [checkout.train(f"train.comm_dtype={name}") for name in CODEC_NAMES]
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
    run = checkout.train("train.comm_dtype=forgotten", code=2)
    assert re.search(r"ERROR.*forgotten.*factory\.py", run.stderr[0])
    assert "Traceback" not in "".join(run.stderr)


def test_traffic_of_a_backend_is_counted_or_unknown(checkout, plain):
    counted, uncounted = (
        checkout.train(f"train.backend={name}", "log.interval=5") for name in ("local_sgd", "uncounted")
    )

    # The first five steps have one all-reduce. Gossip sends the model once in a step.
    model_bytes = plain.metrics[-1]["sent_bytes_per_step"]
    assert counted.metrics[0]["sent_bytes_per_step"] == 2 * (N_WORKERS - 1) / N_WORKERS * model_bytes / 5
    assert counted.metrics[0]["network_wait_fraction"] > 0
    assert "B/step" in counted.stderr[0]

    for metrics in uncounted.metrics:
        assert (metrics["sent_bytes_per_step"], metrics["network_wait_fraction"]) == (None, None)
    assert "Trained to step" in uncounted.stderr[0]
    assert not re.search("B/step|network wait", uncounted.stderr[0])
