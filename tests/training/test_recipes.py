"""CONTRIBUTING.md's recipes, followed in a copy of the checkout. Each changes the result, and a resume does not."""

import re

import pytest

from tests.support.checkpoints import SAVING, assert_equal, rewind, run_in, saved_states
from tests.support.fork_server import ForkServer
from tests.support.launcher import ROOT, Launcher, copy_checkout, timeless

pytestmark = pytest.mark.extended

N_WORKERS = 4
GUIDE = (ROOT / "CONTRIBUTING.md").read_text()

# A codec may be named after nothing in torch, after a function of it, or after a dtype.
CODEC_NAMES = ("grid", "round", "half")

# The message has the dtype of the parameters, but another shape.
SPARSE_CODEC = """
class EveryOther(ParameterCodec):
    def encode(self, x, side_info):
        return x[::2].clone()

    def empty_message(self, x):
        return x.new_empty(len(x) // 2)

    def average(self, x, sent, received, side_info, weight, out):
        out.copy_(x)[::2] += weight * (received - sent)
"""

OTHER_TOPOLOGIES = """
def _star(n, local_world_size, seed):
    return [_make_round(n, [(0, rank)]) for rank in range(1, n)]


def _rotation(n, local_world_size, seed):
    return [np.roll(np.eye(n), 1, axis=1)]

"""


def code_after(text, start):
    """Return the first block of Python after a place in a page."""
    return re.search("```python\n(.*?)```", text[text.index(start) :], re.DOTALL)[1]


def insert(path, text, *, before):
    source = path.read_text()
    assert source.count(before) == 1
    path.write_text(source.replace(before, text + before))


def add_codecs(root):
    (root / "decent/codecs/grid.py").write_text(code_after(GUIDE, "### Codecs") + SPARSE_CODEC)
    [entry] = re.findall(r'`("grid": CodecFacts.*?)`', GUIDE)
    [case] = re.findall(r'`(if name == "grid".*?)`', GUIDE)

    facts, factory = (root / "decent/codecs" / name for name in ("facts.py", "factory.py"))
    insert(factory, "from decent.codecs.grid import EveryOther, Grid\n", before="from decent.codecs.int1")
    for name in (*CODEC_NAMES, "sparse", "forgotten"):
        insert(facts, f"    {entry.replace('grid', name)},\n", before='    "int8": _INT8')
    for name in CODEC_NAMES:
        insert(factory, f"    {case.replace('grid', name)}\n", before="    return Cast(comm_dtype)")
    insert(factory, '    if name == "sparse": return EveryOther()\n', before="    return Cast(comm_dtype)")


def add_topology(root):
    [entry] = re.findall(r'`("static-ring": .*?)`', GUIDE)
    path = root / "decent/topology.py"
    insert(path, OTHER_TOPOLOGIES + code_after(GUIDE, "### Topologies"), before="# To add a topology")
    insert(path, f'    "star": _star,\n    "rotation": _rotation,\n    {entry},\n', before='    "complete": _complete')


def add_optimizer(root):
    (root / "optim/signum.py").write_text(code_after(GUIDE, "### Optimizers"))
    [entry] = re.findall(r'`("signum": OptimizerFacts.*?)`', GUIDE)
    insert(root / "config.py", f"    {entry},\n", before='    "adamw": OptimizerFacts(')


def add_backends(root):
    """Add LocalSGD, and one that has forgotten to count its traffic."""
    example = (ROOT / "tests/support/replicas.py").read_text()
    (root / "local_sgd.py").write_text(example)
    (root / "uncounted.py").write_text(re.sub(r".*self\.traffic.*\n", "", example))

    for name in ("local_sgd", "uncounted"):
        insert(root / "config.py", f'    "{name}": BackendFacts(("float32",)),\n', before='    "diloco": BackendFacts(')
        case = f'    if cfg.train.backend == "{name}":\n        return {name}.LocalSGD(gpt)\n'
        insert(root / "train.py", case, before="    if cfg.train.backend_facts.gossips")
        insert(root / "train.py", f"import {name}\n", before="from config import")


def add_mixing_rule(root):
    """Write a second train.py, since no key selects a mixing rule."""
    example = code_after((ROOT / "docs/own-loop.md").read_text(), "## A mixing rule of your own")
    [rule] = re.findall(r"^class LazyGossip.*?\n\n\n", example, re.DOTALL | re.MULTILINE)
    (root / "lazy.py").write_text((root / "train.py").read_text().replace("= DecentDP(", "= LazyGossip("))
    insert(root / "lazy.py", rule, before="def main(")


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
    copy_checkout(root)
    for add in (add_codecs, add_topology, add_optimizer, add_backends, add_mixing_rule):
        add(root)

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
