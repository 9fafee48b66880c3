"""scripts/topology.py: hulls and links in the figure are the groups and the traffic of a topology."""

from pathlib import Path

import numpy as np
import pytest
from matplotlib.patches import FancyArrowPatch, Polygon

from decent import build_topology
from scripts import topology as script
from tests.support.graphs import directed_graph, static_ring

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("name", script.TOPOLOGIES)
def test_each_hull_holds_one_group(name):
    topology = build_topology(name, 16, 4)
    for step, ax in enumerate(script.draw([topology]).axes):
        workers = np.asarray(ax.lines[-1].get_xydata())
        hulls = [patch.get_path() for patch in ax.patches if isinstance(patch, Polygon)]
        held = {tuple(hull.contains_points(workers).nonzero()[0].tolist()) for hull in hulls}
        assert held == (set() if topology.is_general(step) else set(topology.rounds[step]))


def test_general_round_has_a_line_per_pair_of_edges_and_an_arrow_per_other_edge():
    ring, directed = script.draw([build_topology(graph(8), 8, 4) for graph in (static_ring, directed_graph)]).axes
    assert sorted(line.get_color() for line in ring.lines[:-1]) == [script.BLUE] * 6 + [script.RED] * 2
    assert sum(isinstance(patch, FancyArrowPatch) for patch in directed.patches) == 16


@pytest.mark.parametrize(
    ("graph", "island_size", "copies"),
    [
        (static_ring, 1, 2),
        (static_ring, 4, 2),
        (static_ring, 8, 1 / 2 + 7 / 8 + 7 / 4),  # half of one edge, and the island's all-gather and gradients
        (directed_graph, 1, 3),
        (lambda n, *_: [[[rank, rank ^ 1, (rank + 4) % n, (rank - 4) % n] for rank in range(n)]], 1, 8),
        (lambda n, *_: [[range(rank % 2, n, 2) for rank in range(n)]], 1, 2 * 7 / 4),  # two all-reduces among eight
    ],
)
def test_nic_carries_one_model_per_edge_that_leaves_its_node(request, monkeypatch, capsys, graph, island_size, copies):
    name = request.node.name  # The runtime model caches its plans by name.
    monkeypatch.setitem(script.TOPOLOGIES, name, graph)
    monkeypatch.chdir(request.getfixturevalue("tmp_path"))
    assert script.main([name, "--island-size", str(island_size)]) == 0
    assert f"each NIC sends {copies:.2f} x" in capsys.readouterr().out


def test_red_lines_are_what_crosses_between_nodes():
    for ax, expected in zip(
        script.draw([build_topology("alternating-exp-ring", 8, 2), build_topology("complete", 6, 2)]).axes,
        [{(4, 6), (5, 7)}, {(0, 2), (1, 3)}, {(2, 6), (3, 7)}, {(0, 4), (1, 5)}, {(1, 2), (3, 4), (0, 5)}],
        strict=False,
    ):
        *links, workers = [np.asarray(line.get_xydata()) for line in ax.lines]
        ends = [np.abs(workers - link[:, None]).sum(axis=2).argmin(axis=1) for link in links]
        assert {tuple(sorted(pair.tolist())) for pair in ends} == expected


def test_distance_to_the_mean():
    """Pairs at distance 1, 2, 4 reach it in three steps. In a ring each step averages neighbouring pairs, which leaves
    cos(2 pi / n) of their slowest difference."""
    assert script.distances(build_topology("exp", 8, 1)) == pytest.approx([1, 1, 1, 0], abs=1e-9)
    assert script.distances(build_topology("exp", 8, 2, island_size=2)) == pytest.approx([1, 1, 0], abs=1e-9)
    assert script.distances(build_topology("ring", 6, 1))[:5] == pytest.approx([1, 1, 1 / 2, 1 / 4, 1 / 8])


@pytest.mark.parametrize(("island_size", "left_out"), [("1", set()), ("2", {"alternating-exp-ring"})])
def test_all_topologies_that_fit_are_compared(tmp_path, capsys, island_size, left_out):
    options = ["--nodes", "3", "--gpus", "2", "--island-size", island_size]
    assert script.main([*options, "--out", str(tmp_path / "a.svg")]) == 0
    *lines, image = capsys.readouterr().out.splitlines()
    assert {line.split(":")[0] for line in lines} == {*script.TOPOLOGIES} - left_out
    volume = {"1": 1.67, "2": 1.33}[island_size]  # of a ring all-reduce among six workers, or three islands
    assert lines[0] == f"complete: each NIC sends {volume} x model size per step; mixes in 1 step"
    assert ">Relative distance to the mean</text>" in Path(image).read_text()


def test_topology_that_does_not_fit_gives_a_one_line_error(refusal):
    line = refusal(script.main, "alternating-exp-ring", "--nodes", 3, "--gpus", 1)
    assert all(f'"{name}"' in line for name in ("exp", "ring", "complete"))
