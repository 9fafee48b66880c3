"""Follows the manual's recipes for a codec, a topology, an optimizer, a backend and a mixing rule."""

import re

from tests.support.launcher import ROOT, copy_checkout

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


def copy_with_all_additions(root):
    copy_checkout(root)
    for add in (add_codecs, add_topology, add_optimizer, add_backends, add_mixing_rule):
        add(root)
