"""Which parts each rank saves for itself, and which checkpoint a resume then prefers."""

import pytest
import torch
from torch import nn

from decent.run.checkpoint.candidates import LocalPart, prefers_whole
from decent.run.checkpoint.per_rank import fingerprint, may_differ, select_differing
from optim import AccumAdamW, Muon


@pytest.mark.parametrize("kind", [torch.optim.AdamW, AccumAdamW, Muon])
def test_shipped_optimizer_is_compared_only_if_it_is_a_subclass_or_has_other_parameters(kind):
    module = nn.Linear(2, 2)
    assert not may_differ(kind(module.parameters(), lr=1), module)

    assert may_differ(type("Distributed", (kind,), {})(module.parameters(), lr=1), module)
    assert may_differ(kind([module.weight], lr=1), module)
    assert may_differ(kind([*module.parameters(), nn.Parameter(torch.ones(1))], lr=1), module)


def test_fingerprint_tells_states_apart_by_any_value():
    x = torch.arange(10_000.0)
    y = x.clone()
    y[5000] += 1
    states = [{0: x}, {1: x}, {0: y}, {0: x.view(100, 100)}, {0: [x, y]}, {0: [y, x]}, {0: 1}, {0: "1"}, {0: {}}, {}]
    assert len({fingerprint(state) for state in states}) == len(states)


def test_fingerprint_ignores_the_order_of_keys_and_the_layout_of_tensors():
    x = torch.arange(8, dtype=torch.bfloat16)[::2]
    assert fingerprint({"a": x, "b": {0, 8}}) == fingerprint({"b": {8, 0}, "a": x.clone()})


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [("aabb", []), ("aabc", ["part"]), ("a-b-", []), ("-abb", ["part"])],
    ids=["only islands differ", "within the second", "first ranks alone", "second rank alone"],
)
def test_part_is_saved_per_rank_if_it_differs_within_any_island(ranks, expected):
    fingerprints = [{} if digest == "-" else {"part": digest} for digest in ranks]
    assert select_differing(fingerprints, island_size=2) == expected


@pytest.mark.parametrize(
    ("differing_steps", "n_own_files", "is_elastic", "expected"),
    [
        ((), 2, False, False),
        ((5,), 2, False, False),
        ((10,), 2, False, True),
        ((12,), 2, False, True),
        ((10, 12), 1, False, True),
        ((10, 12), 2, True, True),
        ((10, 12), 1, True, False),
    ],
)
def test_whole_checkpoint_is_preferred_if_it_can_give_each_rank_its_part(
    differing_steps, n_own_files, is_elastic, expected
):
    def sighting(name, step, *, is_own):
        return LocalPart(name, step, has_per_rank_parts=step in differing_steps, is_own=is_own)

    sightings = [sighting("step-12-left", 12, is_own=False)]
    for rank in range(2):
        sightings += [sighting("step-5", 5, is_own=True), sighting("step-10", 10, is_own=rank < n_own_files)]
    assert prefers_whole(sightings, world_size=2, is_elastic=is_elastic) == expected
